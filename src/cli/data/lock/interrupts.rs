//! Tells Ctrl-C, which reaches the whole process group, from a SIGINT that another process has sent.

use rustix::process::Signal;
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

use crate::cli::common::signals::DEBOUNCE;
use crate::types::{BootClock, Clock, Time};

/// The code of a terminal's signals on Linux.
const SI_KERNEL: i32 = 0x80;

pub(super) struct InterruptOrigins {
    signals: SignalsInfo<WithRawSiginfo>,
    last_ctrl_c_at: Option<Time>,
}

impl InterruptOrigins {
    /// Handlers run in the order of their installation. Call this before the runtime installs its own, so that the
    /// origin is known when the runtime reports the signal.
    pub(super) fn record() -> std::io::Result<Self> {
        Ok(Self { signals: SignalsInfo::new([Signal::INT.as_raw()])?, last_ctrl_c_at: None })
    }

    /// Whether the latest SIGINT is Ctrl-C, or its repetition by a wrapper such as `timeout`.
    pub(super) fn is_ctrl_c(&mut self) -> bool {
        // Other systems give all signals the same code.
        if !cfg!(target_os = "linux") {
            return std::fs::File::open("/dev/tty").is_ok();
        }

        let now = BootClock.now();
        if self.signals.pending().filter(|info| info.si_code == SI_KERNEL).count() > 0 {
            self.last_ctrl_c_at = Some(now);
        }

        self.last_ctrl_c_at.is_some_and(|at| now.since(at) < DEBOUNCE)
    }
}
