//! Decides when a node is *degraded* (overloaded, or failing repeatedly) and when it has recovered. The ring avoids
//! giving partitions to a degraded node, so the decision has hysteresis to keep them from moving back and forth.

use std::collections::VecDeque;
use std::time::Duration;

use super::meter::Usage;
use crate::types::Time;

/// Default utilisation above which a node is degraded.
pub(crate) const DEGRADED_ABOVE: f64 = 0.9;
/// The recovery threshold as a fraction of the degradation threshold: 85% if that is 90%. A full cache in a container
/// of the recommended size (`host::container::container_limit_for`) stays below it.
const RECOVERY_FRACTION: f64 = 85.0 / 90.0;
/// Number of one-second readings averaged, because a throttled container produces outliers.
const READINGS_AVERAGED: usize = 10;
/// How long a node must stay below the recovery threshold, without errors, to recover.
const RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// Number of seconds with an error, within the window, that degrade a node. Seconds are counted because one fault is
/// often reported for many partitions at once.
const ERROR_SECONDS_THRESHOLD: usize = 5;
const ERROR_WINDOW: Duration = Duration::from_secs(60);

/// Tracks whether this node is degraded.
pub(crate) struct Degradation {
    /// The utilisation above which the node is degraded. `None` disables degradation.
    threshold: Option<f64>,
    readings: VecDeque<Usage>,
    error_times: VecDeque<Time>,
    last_unhealthy_at: Time,
    /// Why the node is degraded; `None` while it is not.
    reason: Option<String>,
}

impl Degradation {
    pub(crate) fn new(threshold: Option<f64>) -> Self {
        let readings = VecDeque::from([Usage::default(); READINGS_AVERAGED]);
        Self { threshold, readings, error_times: VecDeque::new(), last_unhealthy_at: Time::ZERO, reason: None }
    }

    /// Records one second's usage and last error. Returns the reason if the node is degraded.
    pub(crate) fn evaluate(&mut self, now: Time, usage: Usage, error: Option<&str>) -> Option<String> {
        let threshold = self.threshold?;
        self.readings.pop_front();
        self.readings.push_back(usage);
        self.error_times.retain(|time| now.since(*time) < ERROR_WINDOW);
        self.error_times.extend(error.map(|_| now));

        let mean = |field: fn(&Usage) -> f64| self.readings.iter().map(field).sum::<f64>() / READINGS_AVERAGED as f64;
        let cpu = mean(|usage| usage.cpu);
        let memory = mean(|usage| usage.memory);
        let (resource, utilisation) = if cpu >= memory { ("CPU", cpu) } else { ("memory", memory) };

        if error.is_some() || utilisation >= threshold * RECOVERY_FRACTION {
            self.last_unhealthy_at = now;
        }

        if let Some(error) = error
            && self.error_times.len() >= ERROR_SECONDS_THRESHOLD
        {
            self.reason = Some(format!("{} errors in the last minute, most recently: {error}", self.error_times.len()));
        } else if utilisation > threshold {
            self.reason = Some(format!(
                "the node used {:.0} % of its {resource} limit over {READINGS_AVERAGED} s",
                utilisation * 100.0
            ));
        } else if now.since(self.last_unhealthy_at) >= RECOVERY_DELAY {
            self.reason = None;
        }

        self.reason.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the node is degraded after each phase of (seconds, CPU, error).
    fn degraded_after(threshold: Option<f64>, phases: &[(u64, f64, Option<&str>)]) -> Vec<bool> {
        let mut node = Degradation::new(threshold);
        let mut now = Time::ZERO;
        let run_phase = |&(seconds, cpu, error): &(u64, f64, Option<&str>)| {
            (0..seconds).fold(false, |_, _| {
                now = now + Duration::from_secs(1);
                node.evaluate(now, Usage { cpu, memory: 0.1 }, error).is_some()
            })
        };

        phases.iter().map(run_phase).collect()
    }

    #[test]
    fn a_burst_does_not_degrade_and_recovery_takes_30_seconds_well_below_the_limit() {
        let phases = [(5, 1.0), (10, 0.2), (10, 0.95), (300, 0.88), (25, 0.5), (10, 0.5), (300, 0.88)];
        let phases = phases.map(|(seconds, cpu)| (seconds, cpu, None));
        assert_eq!(degraded_after(Some(0.9), &phases), [false, false, true, true, true, false, false]);
        assert_eq!(degraded_after(None, &phases), [false; 7]);
    }

    #[test]
    fn errors_degrade_once_they_repeat_within_a_minute() {
        let failed = Some("on_own failed");
        let phases = [(4, 0.0, failed), (60, 0.0, None), (4, 0.0, failed), (1, 0.0, failed), (30, 0.0, None)];
        assert_eq!(degraded_after(Some(0.9), &phases), [false, false, false, true, false]);
    }
}
