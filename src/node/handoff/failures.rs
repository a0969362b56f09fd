//! Tracks the partitions whose hooks are failing on this node, for the `hook-failing` alert.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ring::Event;
use crate::types::{PartitionId, Time};

/// The recent failures of `restore`, `on_own` and `snapshot` that no success has followed. These hooks decide whether a
/// partition can move; a failed `on_release` does not.
pub(in crate::node) struct HookFailures {
    /// The hook and time of each partition's last failure.
    failed: BTreeMap<PartitionId, (&'static str, Time)>,
    last_error: String,
    /// How long a failure counts. The plan may never bring that partition here again, so no success need follow.
    retention: Duration,
}

impl HookFailures {
    /// A failure counts for twice `backoff_max`, which spans the wait for the next attempt.
    pub(in crate::node) fn new(backoff_max: Duration) -> Self {
        Self { failed: BTreeMap::new(), last_error: String::new(), retention: backoff_max.saturating_mul(2) }
    }

    pub(in crate::node) fn observe(&mut self, now: Time, event: &Event) {
        match event {
            Event::HookFailed { hook, partitions, reason } if *hook != "on_release" => {
                self.failed.extend(partitions.iter().map(|partition| (*partition, (*hook, now))));
                self.last_error = format!("{hook}: {reason:.200}");
            }
            // An owner also starts the partition again after its `snapshot` failed.
            Event::Owned { partition, .. }
                if self.failed.get(partition).is_some_and(|(hook, _)| *hook != "snapshot") =>
            {
                self.failed.remove(partition);
            }
            Event::MoveFinished { partition, .. } => _ = self.failed.remove(partition),
            _ => {}
        }
    }

    /// Describes the failures that still count, if any.
    pub(in crate::node) fn describe(&self, now: Time) -> Option<String> {
        let count = self.failed.values().filter(|(_, at)| now.since(*at) < self.retention).count();
        (count > 0).then(|| format!("hooks failed for {count} partitions, most recently {}", self.last_error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::Origin;
    use crate::types::Epoch;

    #[test]
    fn a_failure_counts_until_that_hook_succeeds_or_it_expires() {
        let mut failures = HookFailures::new(Duration::from_secs(60));
        let start = Time::ZERO;
        for (hook, number) in [("restore", 0), ("snapshot", 1), ("on_release", 2)] {
            let partitions = vec![PartitionId::new(number)];
            let reason = "no disk".to_owned();
            failures.observe(start, &Event::HookFailed { hook, partitions, reason });
        }

        let described =
            |count: usize| Some(format!("hooks failed for {count} partitions, most recently snapshot: no disk"));
        assert_eq!(failures.describe(start), described(2));

        for partition in [0, 1].map(PartitionId::new) {
            failures.observe(start, &Event::Owned { partition, epoch: Epoch::new(2), origin: Origin::Abandoned });
        }

        assert_eq!(failures.describe(start + Duration::from_secs(119)), described(1));
        assert_eq!(failures.describe(start + Duration::from_secs(120)), None);
    }
}
