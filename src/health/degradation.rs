//! Decides when a node is degraded and when it has recovered, with hysteresis so that partitions do not move back and
//! forth.

use std::collections::VecDeque;
use std::time::Duration;

use super::meter::Usage;
use crate::types::Time;

/// Default utilisation above which a node is degraded.
pub const DEGRADED_ABOVE: f64 = 0.9;
/// Recovery threshold as a fraction of the limit: 85% for a limit of 90%. A full cache in a container of the
/// recommended size stays below it.
const RECOVERY_FRACTION: f64 = 85.0 / 90.0;
/// Number of one-second readings averaged, because a throttled container produces outliers.
const READINGS: usize = 10;
const RECOVERY_DELAY: Duration = Duration::from_secs(30);
/// Number of seconds with an error, within the window, that degrade a node. Seconds are counted because one fault is
/// often reported for many partitions at once.
const ERRORS_MAX: usize = 5;
const ERROR_WINDOW: Duration = Duration::from_secs(60);

pub(crate) struct Degradation {
    /// The utilisation limit. `None` disables degradation.
    above: Option<f64>,
    readings: VecDeque<Usage>,
    errors: VecDeque<Time>,
    last_unhealthy_at: Time,
    reason: Option<String>,
}

impl Degradation {
    pub(crate) fn new(above: Option<f64>) -> Self {
        let readings = VecDeque::from([Usage::default(); READINGS]);
        Self { above, readings, errors: VecDeque::new(), last_unhealthy_at: Time::ZERO, reason: None }
    }

    /// Records one second's usage and last error. Returns the reason if the node is degraded.
    pub(crate) fn evaluate(&mut self, now: Time, usage: Usage, error: Option<&str>) -> Option<String> {
        let above = self.above?;
        self.readings.pop_front();
        self.readings.push_back(usage);
        self.errors.retain(|at| now.since(*at) < ERROR_WINDOW);
        self.errors.extend(error.map(|_| now));
        let mean = |field: fn(&Usage) -> f64| self.readings.iter().map(field).sum::<f64>() / READINGS as f64;
        let (cpu, memory) = (mean(|usage| usage.cpu), mean(|usage| usage.memory));
        let (what, used) = if cpu >= memory { ("CPU", cpu) } else { ("memory", memory) };
        if error.is_some() || used >= above * RECOVERY_FRACTION {
            self.last_unhealthy_at = now;
        }
        if let Some(error) = error.filter(|_| self.errors.len() >= ERRORS_MAX) {
            self.reason = Some(format!("{} errors in the last minute, most recently: {error}", self.errors.len()));
        } else if used > above {
            self.reason = Some(format!("the node used {:.0} % of its {what} limit over {READINGS} s", used * 100.0));
        } else if now.since(self.last_unhealthy_at) >= RECOVERY_DELAY {
            self.reason = None;
        }
        self.reason.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the node is degraded after each span of (seconds, CPU, error).
    fn after(above: Option<f64>, spans: &[(u64, f64, Option<&str>)]) -> Vec<bool> {
        let (mut node, mut now) = (Degradation::new(above), Time::ZERO);
        let span = |&(seconds, cpu, error): &(u64, f64, Option<&str>)| {
            (0..seconds).fold(false, |_, _| {
                now = now + Duration::from_secs(1);
                node.evaluate(now, Usage { cpu, memory: 0.1 }, error).is_some()
            })
        };
        spans.iter().map(span).collect()
    }

    #[test]
    fn a_burst_does_not_degrade_and_recovery_takes_30_seconds_well_below_the_limit() {
        let spans = [(5, 1.0), (10, 0.2), (10, 0.95), (300, 0.88), (25, 0.5), (10, 0.5), (300, 0.88)];
        let spans = spans.map(|(seconds, cpu)| (seconds, cpu, None));
        assert_eq!(after(Some(0.9), &spans), [false, false, true, true, true, false, false]);
        assert_eq!(after(None, &spans), [false; 7]);
    }

    #[test]
    fn errors_degrade_once_they_repeat_within_a_minute() {
        let failed = Some("on_own failed");
        let spans = [(4, 0.0, failed), (60, 0.0, None), (4, 0.0, failed), (1, 0.0, failed), (30, 0.0, None)];
        assert_eq!(after(Some(0.9), &spans), [false, false, false, true, false]);
    }
}
