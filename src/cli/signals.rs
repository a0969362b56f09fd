//! The signals that ask the program to end: INT (Ctrl-C), TERM, and HUP, which a terminal sends as it closes.
#![allow(clippy::disallowed_methods)] // Time that decides nothing about the ring.

use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use super::exit::Failure;

/// What comes so soon after a signal is the same one: terminals and wrappers both pass it on.
const SAME_WITHIN: Duration = Duration::from_secs(1);

/// All of them, as one stream.
pub(super) struct Signals {
    last: Option<Instant>,
    interrupt: Signal,
    terminate: Signal,
    /// `None` where whoever started the program has it ignored, as `nohup` does.
    hang_up: Option<Signal>,
}

impl Signals {
    /// From now on they end nothing by themselves.
    pub(super) fn listen() -> Result<Self, Failure> {
        let open = |kind| signal(kind).map_err(|error| Failure::internal("cannot install signal handlers", error));
        let hang_up = if ignores_hang_up() { None } else { Some(open(SignalKind::hangup())?) };
        let (interrupt, terminate) = (open(SignalKind::interrupt())?, open(SignalKind::terminate())?);
        Ok(Self { last: None, interrupt, terminate, hang_up })
    }

    /// Waits for the next one; says its name.
    pub(super) async fn next(&mut self) -> &'static str {
        loop {
            let name = tokio::select! {
                _ = self.interrupt.recv() => "INT",
                _ = self.terminate.recv() => "TERM",
                Some(()) = next(&mut self.hang_up) => "HUP",
            };
            let now = Instant::now();
            if self.last.is_none_or(|last| now - last >= SAME_WITHIN) {
                self.last = Some(now);
                return name;
            }
        }
    }
}

async fn next(signal: &mut Option<Signal>) -> Option<()> {
    match signal {
        Some(signal) => signal.recv().await,
        None => std::future::pending().await,
    }
}

/// Whether this process was started with HUP ignored. Where the system does not tell, nobody
/// listens: it ends the program by itself, as ever.
fn ignores_hang_up() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    is_ignored(&status, 1).unwrap_or(true)
}

/// The line `SigIgn` of a process's status has a bit for each signal that it ignores, from the first.
fn is_ignored(status: &str, signal: u32) -> Option<bool> {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    let mask = u64::from_str_radix(mask.trim(), 16).ok()?;
    Some(mask >> (signal - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::is_ignored;

    #[test]
    fn a_signal_that_nohup_has_ignored_is_known_by_its_bit() {
        let status = |mask| format!("Name:\tnats-ring\nSigIgn:\t{mask}\nSigCgt:\tffffffffffffffff\n");
        assert_eq!(is_ignored(&status("0000000000001001"), 1), Some(true));
        assert_eq!(is_ignored(&status("0000000000001000"), 1), Some(false));
        assert_eq!(is_ignored("Name:\tnats-ring\n", 1), None);
    }
}
