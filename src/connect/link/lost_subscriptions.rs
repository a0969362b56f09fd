//! The subscriptions that the server has rejected or removed, and when to make them again. Does no I/O.
//!
//! A server does not restore a subscription when its permission returns, and does not confirm one that it accepts. A
//! lost subscription is therefore retried, and counts as restored once no further rejection has followed.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Range of the delay between retries. The server logs every rejection.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// How long after a retry a rejection is still expected.
const REJECTION_WAIT: Duration = Duration::from_secs(2);

/// The delay before the next retry of a subscription that has been lost for `lost_for`.
pub(in crate::connect) fn resubscribe_delay(lost_for: Duration) -> Duration {
    (lost_for / 4).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX)
}

/// The subscriptions to make again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::connect) enum Resubscribe {
    /// All, by reconnecting: the lost ones are not known, or are inboxes, which only the client library can renew.
    All,
    /// Those to this subject or pattern.
    Subject(String),
}

struct LostSubscription {
    reason: String,
    since: Instant,
    /// Whether `deadline` ends the wait for a rejection. Otherwise it is the time of the next retry.
    is_retried: bool,
    deadline: Instant,
}

#[derive(Default)]
pub(in crate::connect) struct LostSubscriptions(BTreeMap<Resubscribe, LostSubscription>);

impl LostSubscriptions {
    pub(super) fn add(&mut self, now: Instant, lost: Resubscribe, reason: String) {
        let first = LostSubscription { reason: String::new(), since: now, is_retried: true, deadline: now };
        let loss = self.0.entry(lost).or_insert(first);
        loss.reason = reason;

        if std::mem::take(&mut loss.is_retried) {
            loss.deadline = now + resubscribe_delay(now - loss.since);
        }
    }

    /// Returns the retries that are due, and forgets the subscriptions that are restored.
    pub(in crate::connect) fn take_due(&mut self, now: Instant) -> Vec<Resubscribe> {
        self.0.retain(|_, loss| !loss.is_retried || now < loss.deadline);

        let mut due = Vec::new();
        for (lost, loss) in &mut self.0 {
            if now >= loss.deadline {
                loss.is_retried = true;
                loss.deadline = now + REJECTION_WAIT;
                due.push(lost.clone());
            }
        }

        due
    }

    pub(in crate::connect) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(in crate::connect) fn reason(&self, lost: &Resubscribe) -> Option<String> {
        self.0.get(lost).map(|loss| loss.reason.clone())
    }

    /// The reason for a loss that may affect a subject that starts with `prefix`.
    pub(in crate::connect) fn reason_under(&self, prefix: &str) -> Option<String> {
        let affects = |lost: &Resubscribe| match lost {
            Resubscribe::All => true,
            Resubscribe::Subject(subject) => subject.starts_with(prefix),
        };

        self.0.iter().find(|(lost, _)| affects(lost)).map(|(_, loss)| loss.reason.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_subscription_is_retried_with_backoff_until_no_rejection_follows() {
        let mut lost = LostSubscriptions::default();
        let start = Instant::now();
        let subject = || Resubscribe::Subject("ring.get".to_owned());

        lost.add(start, subject(), "denied".to_owned());
        assert_eq!((lost.reason_under("ring.").as_deref(), lost.reason_under("other.")), (Some("denied"), None));

        let mut retries = Vec::new();
        let mut restored_at = None;
        for second in 0..30 {
            let now = start + Duration::from_secs(second);
            if lost.take_due(now) == [subject()] {
                retries.push(second);

                if second < 12 {
                    lost.add(now, subject(), "denied".to_owned());
                }
            }

            restored_at = restored_at.or(lost.is_empty().then_some(second));
        }

        assert_eq!((retries, restored_at), (vec![1, 2, 3, 4, 5, 7, 9, 12], Some(14)));
    }
}
