//! Measures the CPU and memory usage of this process relative to its limits.

use std::time::Duration;

use futures::FutureExt;
use rustix::time::{ClockId, clock_gettime};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::host::container;
use crate::types::Time;

/// Limits are reread, because a container's limits can change while it runs.
const LIMITS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Resource usage of a process, as fractions from 0 to 1.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    /// CPU usage relative to the container's quota or the available cores.
    pub cpu: f64,
    /// Resident memory relative to the container's limit or the machine's memory. 0 if unavailable.
    pub memory: f64,
}

impl Usage {
    /// The greater of CPU and memory usage.
    pub(crate) fn utilisation(self) -> f64 {
        self.cpu.max(self.memory)
    }
}

/// Usage is reported as 0 until the limits have been read.
#[derive(Default)]
struct ResourceLimits {
    cores: f64,
    memory_bytes: Option<u64>,
}

impl ResourceLimits {
    /// Blocks: cgroup files share a lock with the container runtime, which may also serve `/proc/meminfo` itself.
    fn read() -> Self {
        let memory_bytes = container::memory_limit().into_iter().chain(container::machine_memory_bytes()).min();
        Self { cores: container::cores(), memory_bytes }
    }
}

/// Samples resource usage. Each CPU reading covers the time since the previous one.
pub(crate) struct Meter {
    limits: ResourceLimits,
    /// The read of the limits that is in progress, and when the latest one started.
    refresh: Option<JoinHandle<ResourceLimits>>,
    refreshed_at: Time,
    last_read_at: Time,
    /// The CPU time of the process at `last_read_at`.
    last_cpu_time: Duration,
}

impl Meter {
    /// Must be called within a runtime.
    pub(crate) fn new(now: Time) -> Self {
        Self {
            limits: ResourceLimits::default(),
            refresh: Some(spawn_blocking(ResourceLimits::read)),
            refreshed_at: now,
            last_read_at: now,
            last_cpu_time: process_cpu_time(),
        }
    }

    /// `None` if the platform does not report it.
    pub(crate) fn resident_bytes() -> Option<u64> {
        container::resident_bytes()
    }

    fn refresh_limits(&mut self, now: Time) {
        if let Some(result) = self.refresh.as_mut().and_then(FutureExt::now_or_never) {
            self.refresh = None;

            if let Ok(limits) = result {
                self.limits = limits;
            }
        }

        if self.refresh.is_none() && now.since(self.refreshed_at) >= LIMITS_REFRESH_INTERVAL {
            self.refresh = Some(spawn_blocking(ResourceLimits::read));
            self.refreshed_at = now;
        }
    }

    pub(crate) fn read(&mut self, now: Time) -> Usage {
        self.refresh_limits(now);
        let cpu_time = process_cpu_time();
        let elapsed = now.since(self.last_read_at);
        let cpu_used = cpu_time.saturating_sub(self.last_cpu_time);

        self.last_read_at = now;
        self.last_cpu_time = cpu_time;
        let memory = container::resident_bytes().zip(self.limits.memory_bytes);
        Usage {
            cpu: fraction(cpu_used.as_secs_f64(), elapsed.as_secs_f64() * self.limits.cores),
            memory: memory.map_or(0.0, |(resident, limit)| fraction(resident as f64, limit as f64)),
        }
    }
}

/// CPU time of all threads.
fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// `part / total`, capped at 1 and rounded to three decimals.
fn fraction(part: f64, total: f64) -> f64 {
    if total > 0.0 { ((part / total).min(1.0) * 1000.0).round() / 1000.0 } else { 0.0 }
}
