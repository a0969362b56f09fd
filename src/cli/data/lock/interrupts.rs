//! Tells Ctrl-C, which reaches the whole process group, from a SIGINT that another process has sent.

use rustix::process::Signal;
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

/// `SI_KERNEL` on Linux. Other systems give a terminal's signals no code.
const TERMINAL_CODE: i32 = if cfg!(target_os = "linux") { 0x80 } else { 0 };

pub(super) struct InterruptOrigins(SignalsInfo<WithRawSiginfo>);

impl InterruptOrigins {
    /// Handlers run in the order of their installation. Call this before the runtime installs its own, so that the
    /// origin is known when the runtime reports the signal.
    pub(super) fn record() -> std::io::Result<Self> {
        SignalsInfo::new([Signal::INT.as_raw()]).map(Self)
    }

    /// Whether every SIGINT since the last call came from the terminal.
    pub(super) fn were_from_terminal(&mut self) -> bool {
        self.0.pending().filter(|info| info.si_code != TERMINAL_CODE).count() == 0
    }
}
