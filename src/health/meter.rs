//! Measures the CPU and memory usage of this process relative to its limits.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

use crate::host::container;
use crate::types::Time;

/// Limits are reread, because a container's limits can change while it runs.
const LIMITS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Resource usage of a process, as fractions from 0 to 1.
#[doc(hidden)]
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

struct ResourceLimits {
    cores: f64,
    memory_bytes: Option<u64>,
    read_at: Time,
}

impl ResourceLimits {
    fn read(now: Time) -> Self {
        let memory_bytes = container::memory_limit().into_iter().chain(container::machine_memory_bytes()).min();
        Self { cores: container::cores(), memory_bytes, read_at: now }
    }
}

/// Samples resource usage. Each CPU reading covers the time since the previous one.
pub(crate) struct Meter {
    limits: ResourceLimits,
    last_read_at: Time,
    /// The CPU time of the process at `last_read_at`.
    last_cpu_time: Duration,
}

impl Meter {
    pub(crate) fn new(now: Time) -> Self {
        Self { limits: ResourceLimits::read(now), last_read_at: now, last_cpu_time: process_cpu_time() }
    }

    pub(crate) fn read(&mut self, now: Time) -> Usage {
        if now.since(self.limits.read_at) >= LIMITS_REFRESH_INTERVAL {
            self.limits = ResourceLimits::read(now);
        }
        let cpu_time = process_cpu_time();
        let (elapsed, cpu_used) = (now.since(self.last_read_at), cpu_time.saturating_sub(self.last_cpu_time));
        (self.last_read_at, self.last_cpu_time) = (now, cpu_time);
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
