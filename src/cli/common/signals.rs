//! Shutdown signals: SIGINT (Ctrl-C), SIGTERM, and SIGHUP, which a terminal sends when it closes.
#![allow(clippy::disallowed_methods)] // Real time is fine here: it affects no ring decision.

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use super::exit::CliError;

/// Signals this soon after the last are ignored as duplicates, because a terminal and a wrapper process may both
/// deliver the same one.
pub(in crate::cli) const DEBOUNCE: Duration = Duration::from_secs(1);
const SIGHUP: u32 = 1;
const SIGINT: u32 = 2;

/// All shutdown signals, as one stream.
pub(in crate::cli) struct Signals {
    last_signal_at: Option<Instant>,
    interrupt: Option<Signal>,
    terminate: Signal,
    /// `None` if the process was started with SIGHUP ignored, as by `nohup`.
    hang_up: Option<Signal>,
}

impl Signals {
    /// Installs the handlers. From then on, these signals no longer terminate the process.
    pub(in crate::cli) fn listen() -> Result<Self, CliError> {
        Self::install(true)
    }

    /// Like `listen`, but an ignored SIGINT stays ignored, so that a user's command inherits that.
    pub(in crate::cli) fn listen_for_command() -> Result<Self, CliError> {
        Self::install(!ignores_interrupt())
    }

    fn install(handles_interrupt: bool) -> Result<Self, CliError> {
        // If in doubt, the inherited behaviour stays.
        let ignores_hang_up = ignores(SIGHUP).unwrap_or(true);

        let install = |kind| signal(kind).map_err(|error| CliError::internal("cannot install signal handlers", error));
        let hang_up = if ignores_hang_up { None } else { Some(install(SignalKind::hangup())?) };
        let interrupt = if handles_interrupt { Some(install(SignalKind::interrupt())?) } else { None };
        let terminate = install(SignalKind::terminate())?;

        Ok(Self { last_signal_at: None, interrupt, terminate, hang_up })
    }

    /// Waits for the next signal and returns its name.
    pub(in crate::cli) async fn next(&mut self) -> &'static str {
        loop {
            let name = self.next_undebounced().await;

            let now = Instant::now();
            if self.last_signal_at.is_none_or(|last_signal_at| now - last_signal_at >= DEBOUNCE) {
                self.last_signal_at = Some(now);
                return name;
            }
        }
    }

    /// Like `next`, but does not drop a signal that closely follows another.
    pub(in crate::cli) async fn next_undebounced(&mut self) -> &'static str {
        tokio::select! {
            Some(()) = async { self.interrupt.as_mut()?.recv().await } => "INT",
            _ = self.terminate.recv() => "TERM",
            Some(()) = async { self.hang_up.as_mut()?.recv().await } => "HUP",
        }
    }
}

pub(in crate::cli) fn ignores_interrupt() -> bool {
    ignores(SIGINT).unwrap_or(false)
}

/// Whether this process ignores the signal. `None` if that cannot be determined.
fn ignores(signal: u32) -> Option<bool> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    is_ignored(&status, signal)
}

/// Parses the `SigIgn` mask in `/proc/self/status`, in which bit `n - 1` stands for signal `n`.
fn is_ignored(status: &str, signal: u32) -> Option<bool> {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
    Some(mask >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::is_ignored;

    #[test]
    fn ignored_signals_are_read_from_the_mask() {
        let status = |mask| format!("Name:\tnats-ring\nSigIgn:\t{mask}\nSigCgt:\tffffffffffffffff\n");
        assert_eq!(is_ignored(&status("0000000000001001"), 1), Some(true));
        assert_eq!(is_ignored(&status("0000000000001000"), 1), Some(false));
        assert_eq!(is_ignored("Name:\tnats-ring\n", 1), None);
    }
}
