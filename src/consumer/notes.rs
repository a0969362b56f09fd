//! The missed messages and blocked keys of a ring. They are kept in its bucket, so that they outlast their nodes.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::relay::bucket::ProgressBucket;
use super::scheduler::BlockedMessage;
use crate::service::BoxError;
use crate::types::{PartitionId, SharedSort, Time};

pub(super) const NOTES_KEY: &str = "stream.notes";
const MISSED_ALERT_DURATION: Duration = Duration::from_secs(15 * 60);
/// How many reports are kept, and how many of the latest the alert quotes.
const MISSED_MAX: usize = 16;
const MISSED_QUOTED_MAX: usize = 2;
const BLOCKED_MAX: usize = 100;

/// The stored format, as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StreamNotes {
    /// Oldest first.
    pub(super) missed: Vec<String>,
    /// Those with the lowest sequences, in that order.
    pub(super) blocked: Vec<BlockedNote>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlockedNote {
    pub(super) partition: PartitionId,
    pub(super) message: BlockedMessage,
}

impl StreamNotes {
    fn add_missed(&mut self, details: &[String]) {
        self.missed.retain(|detail| !details.contains(detail));
        self.missed.extend_from_slice(details);
        self.missed.drain(..self.missed.len().saturating_sub(MISSED_MAX));
    }

    /// Adds or replaces the notes on these messages.
    pub(super) fn add_blocked(&mut self, notes: &[BlockedNote]) {
        self.blocked.splice(..0, notes.iter().cloned());
        self.blocked.shared_sort_by_key(|note| note.message.sequence);
        self.blocked.dedup_by_key(|note| note.message.sequence);
        self.blocked.truncate(BLOCKED_MAX);
    }
}

/// The reports of missed messages that one node knows, oldest first.
#[derive(Default)]
struct MissedReports {
    own: Vec<(Time, String)>,
    unstored: Vec<String>,
    /// Those in the bucket, each with the time since which this node has raised the alert for it.
    adopted: Vec<(Time, String)>,
}

/// One node's access to the notes.
#[derive(Default)]
pub(super) struct NoteKeeper {
    missed: Mutex<MissedReports>,
    /// Signalled when the bucket lacks something.
    pub(super) changed: Notify,
}

impl NoteKeeper {
    fn missed(&self) -> MutexGuard<'_, MissedReports> {
        self.missed.lock()
    }

    pub(super) fn add_missed(&self, now: Time, detail: String) {
        let MissedReports { own, unstored, .. } = &mut *self.missed();

        own.retain(|(_, other)| *other != detail);
        own.push((now, detail.clone()));
        own.drain(..own.len().saturating_sub(MISSED_QUOTED_MAX));

        unstored.retain(|other| *other != detail);
        unstored.push(detail);
        unstored.drain(..unstored.len().saturating_sub(MISSED_MAX));

        self.changed.notify_one();
    }

    /// The latest reports that still raise the alert.
    pub(super) fn describe_missed(&self, now: Time) -> Option<String> {
        let missed = self.missed();
        let mut quoted = Vec::new();

        for (since, detail) in missed.own.iter().rev().chain(missed.adopted.iter().rev()) {
            if now.since(*since) < MISSED_ALERT_DURATION && !quoted.contains(&detail.as_str()) {
                quoted.push(detail.as_str());
            }
        }

        quoted.truncate(MISSED_QUOTED_MAX);
        (!quoted.is_empty()).then(|| quoted.join("; earlier, "))
    }

    /// Returns once the bucket has all of this node's reports of missed messages.
    pub(super) async fn store_missed(&self, bucket: &ProgressBucket) -> Result<(), BoxError> {
        if self.missed().unstored.is_empty() {
            return Ok(());
        }

        self.update(bucket, |_| {}).await.map(drop)
    }

    /// Stores this node's reports together with `change`.
    pub(super) async fn update(
        &self,
        bucket: &ProgressBucket,
        change: impl Fn(&mut StreamNotes),
    ) -> Result<StreamNotes, BoxError> {
        let unstored = self.missed().unstored.clone();
        let change_all = |notes: &mut StreamNotes| {
            change(notes);
            notes.add_missed(&unstored);
        };

        let notes = bucket.update(NOTES_KEY, change_all).await?;
        self.missed().unstored.retain(|detail| !unstored.contains(detail));

        Ok(notes)
    }

    /// Makes this node raise the alert for exactly these reports of the ring, besides its own.
    pub(super) fn adopt(&self, now: Time, details: Vec<String>) {
        let adopted = &mut self.missed().adopted;
        let since = |detail: &String| adopted.iter().find(|(_, known)| known == detail).map_or(now, |(time, _)| *time);

        *adopted = details.into_iter().map(|detail| (since(&detail), detail)).collect();
    }

    /// The adopted reports whose alert has run its time.
    pub(super) fn expired(&self, now: Time) -> Vec<String> {
        let missed = self.missed();
        let expired = missed.adopted.iter().filter(|(since, _)| now.since(*since) >= MISSED_ALERT_DURATION);

        expired.map(|(_, detail)| detail.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_adopted_report_raises_the_alert_for_its_full_time() {
        let keeper = NoteKeeper::default();
        let minute = |count: u64| Time::ZERO + Duration::from_secs(60 * count);

        keeper.adopt(minute(0), vec!["old".into()]);
        keeper.add_missed(minute(10), "new".into());
        keeper.adopt(minute(11), vec!["old".into(), "new".into()]);
        assert_eq!(keeper.describe_missed(minute(14)).unwrap(), "new; earlier, old");

        assert_eq!(keeper.describe_missed(minute(15)).unwrap(), "new");
        assert_eq!(keeper.expired(minute(15)), ["old"]);
        assert_eq!(keeper.describe_missed(minute(26)), None);
    }

    #[test]
    fn the_stored_format_is_stable() {
        let message = r#"{"lane":2,"sequence":3,"timestamp_nanos":4,"key":"k","error":"e"}"#;
        let stored = &*format!(r#"{{"missed":["x"],"blocked":[{{"partition":1,"message":{message}}}]}}"#);

        assert_eq!(serde_json::to_string(&serde_json::from_str::<StreamNotes>(stored).unwrap()).unwrap(), stored);
    }
}
