//! The clocks of the machine that a node runs on, by which its files are dated.

use std::fmt::Debug;
use std::panic::RefUnwindSafe;
use std::sync::LazyLock;
use std::time::SystemTime;

use super::{BootClock, Clock};

/// A machine during one boot. Its [`Clock`] is the boot clock, which is never stepped but restarts at each boot.
pub(crate) trait HostClocks: Clock + Debug + RefUnwindSafe {
    /// Empty if the platform has none.
    fn boot_id(&self) -> String;

    /// Milliseconds since 1970.
    fn wall_clock_ms(&self) -> u64;

    /// Milliseconds on the boot clock.
    fn since_boot_ms(&self) -> u64 {
        self.now().as_nanos() / 1_000_000
    }
}

impl HostClocks for BootClock {
    /// Read once, because no descriptor may be free later.
    fn boot_id(&self) -> String {
        static ID: LazyLock<String> =
            LazyLock::new(|| std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
        ID.trim().to_owned()
    }

    #[allow(clippy::disallowed_methods)] // No other clock spans a reboot.
    fn wall_clock_ms(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }
}
