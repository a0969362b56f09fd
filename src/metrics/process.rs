//! The standard Prometheus process metrics (resident memory and start time), and build information.
//!
//! The process metrics come from `/proc`, and are omitted if it cannot be read, as on systems other than Linux.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

use super::labels::PREFIX;
use crate::host::container::resident_bytes;

/// Builds the registry. Only the build information has the `nats_ring` prefix.
pub(super) fn registry() -> Registry {
    let mut registry = Registry::default();

    if let Some(bytes) = resident_bytes() {
        let resident = ConstGauge::new(i64::try_from(bytes).unwrap_or(i64::MAX));
        registry.register_with_unit("process_resident_memory", "Resident memory size", Unit::Bytes, resident);
    }

    if let Some(seconds) = start_seconds() {
        let start = ConstGauge::new(seconds);
        let help = "Start time of the process since the Unix epoch";
        registry.register_with_unit("process_start_time", help, Unit::Seconds, start);
    }

    // A gauge, because the Prometheus text format, which `promtool check metrics` expects, has no info type.
    let build = Family::<[(&str, &str); 1], Gauge>::default();
    build.get_or_create(&[("version", env!("CARGO_PKG_VERSION"))]).set(1);
    registry.sub_registry_with_prefix(PREFIX).register("build_info", "Version of nats-ring", build);

    registry
}

/// Process start in seconds since the Unix epoch: the boot time plus the process's start offset. Computed once.
#[cfg(target_os = "linux")]
pub(super) fn start_seconds() -> Option<f64> {
    static START: std::sync::OnceLock<Option<f64>> = std::sync::OnceLock::new();

    *START.get_or_init(|| {
        let boot_seconds = procfs::boot_time_secs().ok()?;
        let stat = procfs::process::Process::myself().ok()?.stat().ok()?;

        Some(boot_seconds as f64 + stat.starttime as f64 / procfs::ticks_per_second() as f64)
    })
}

#[cfg(not(target_os = "linux"))]
pub(super) fn start_seconds() -> Option<f64> {
    None
}

#[cfg(test)]
#[cfg(target_os = "linux")]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn memory_start_time_and_version_are_exported() {
        #[allow(clippy::disallowed_methods)] // The metric is wall-clock time.
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs_f64();
        let start = start_seconds().unwrap();

        // The kernel reports the boot time in whole seconds.
        assert!(start <= now + 1.0 && start > now - 24.0 * 3600.0, "{start} {now}");
        let mut text = String::new();
        prometheus_client::encoding::text::encode_registry(&mut text, &registry()).unwrap();

        let value = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned();
        assert!(value("process_resident_memory_bytes ").parse::<u64>().unwrap() > 1 << 20, "{text}");
        assert!(value("process_start_time_seconds ").parse::<f64>().unwrap() > 1e9, "{text}");
        assert_eq!(value("nats_ring_build_info"), format!("{{version=\"{}\"}} 1", env!("CARGO_PKG_VERSION")));
    }
}
