//! Converts node events into journal entries.
//!
//! Events that every node sees, such as a member joining, are recorded only by the coordinator.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::coord::RingConfig;
use crate::health::AlertKind;
use crate::journal::is_event_type;
use crate::ring::{Event, MemberChange, Origin, RemovalReason};
use crate::service::Release;
use crate::types::{NodeName, PartitionId};

/// The server timestamps entries on arrival, so an entry delayed this long records its delay.
const LATE_THRESHOLD: Duration = Duration::from_secs(1);
/// Maximum size of an entry's additional fields, as JSON.
const FIELDS_MAX_BYTES: usize = 32 * 1024;

/// A journal entry that has not been written yet.
#[derive(Debug, PartialEq)]
pub(super) struct JournalDraft {
    /// The entry type as `subject.outcome`, such as `node.failed`.
    pub(super) kind: &'static str,
    /// The node that the entry is about.
    node: NodeName,
    /// Additional fields, as a JSON object.
    fields: Value,
}

impl JournalDraft {
    /// Validates the type and size, because services supply their own types and fields.
    pub(super) fn can_be_written(&self) -> bool {
        is_event_type(self.kind) && self.fields.to_string().len() <= FIELDS_MAX_BYTES
    }

    /// Adds the settings that `Event::Config` does not carry.
    pub(super) fn add_settings(&mut self, config: &RingConfig) {
        self.fields["replicas"] = json!(config.factor());
        self.fields["consistency"] = json!(config.consistency);
        self.fields["on_loss"] = json!(config.on_loss);
        self.fields["read_from"] = json!(config.read_from);
        self.fields["default_ttl"] = json!(config.default_ttl_ms.map(|ms| seconds(Duration::from_millis(ms))));
        self.fields["sliding"] = json!(config.sliding);
    }

    /// Serialises the entry. `delay` is the time since the event.
    pub(super) fn json(&self, delay: Duration) -> Bytes {
        let mut entry = if self.fields.is_object() { self.fields.clone() } else { json!({}) };
        entry["type"] = json!(self.kind);
        entry["node"] = json!(self.node);

        if delay >= LATE_THRESHOLD {
            entry["late_seconds"] = json!(seconds(delay));
        }

        entry.to_string().into()
    }
}

/// Builds the journal entries of one node.
pub(super) struct EntryBuilder {
    node: NodeName,
    is_coordinator: bool,
    /// The start number of the incarnation last recorded as `node.started`, so that each incarnation is recorded once.
    start: Option<u64>,
    /// Nodes that this node evicted and that are still in the plan. Their `node.failed` entry has already been built.
    evicted: BTreeSet<NodeName>,
}

impl EntryBuilder {
    pub(super) fn new(node: NodeName, is_coordinator: bool) -> Self {
        Self { node, is_coordinator, start: None, evicted: BTreeSet::new() }
    }

    /// An entry that records the number of events dropped because of overload or a stream outage.
    pub(super) fn missed_entry(&self, events: u64) -> JournalDraft {
        self.local_entry("journal.missed", json!({ "events": events }))
    }

    /// An entry about this node.
    pub(super) fn local_entry(&self, kind: &'static str, fields: Value) -> JournalDraft {
        JournalDraft { kind, node: self.node.clone(), fields }
    }

    /// Returns `None` if the event is not journalled, or if another node records it. `was_evicted` says whether a
    /// removed member's lease was ended by someone else, rather than released by the member itself.
    pub(super) fn entry(&mut self, event: &Event, was_evicted: impl Fn(&NodeName) -> bool) -> Option<JournalDraft> {
        match event {
            Event::Coordinating(is_coordinator) => self.is_coordinator = *is_coordinator,
            Event::Evicted { node, .. } => _ = self.evicted.insert(node.clone()),
            // The lease was revoked, but not by this coordinator. The usual cause is the node's supervisor
            // (`--supervise`, or one that runs `nats-ring ended`), which does not write to the journal.
            Event::Member { node, change: MemberChange::Gone }
                if !self.evicted.remove(node) && self.is_coordinator && was_evicted(node) =>
            {
                let fields = json!({ "detected_by": "its supervisor", "why": "its process died" });
                return Some(JournalDraft { kind: "node.failed", node: node.clone(), fields });
            }
            _ => {}
        }

        if let Event::LeaseAcquired { incarnation } = event
            && self.start.replace(incarnation.start) == Some(incarnation.start)
        {
            return None;
        }

        self.node_entry(event).or_else(|| self.plan_entry(event)).or_else(|| self.partition_entry(event))
    }

    fn node_entry(&self, event: &Event) -> Option<JournalDraft> {
        Some(match event {
            Event::LeaseAcquired { incarnation } => {
                self.local_entry("node.started", json!({ "start": incarnation.start }))
            }
            Event::Suspended => self.local_entry("node.suspended", json!({ "why": "no heartbeat got through" })),
            Event::Resumed { after } => self.local_entry("node.resumed", json!({ "after_seconds": seconds(*after) })),
            Event::LeaseLost { reason } => self.local_entry("node.evicted", json!({ "reason": reason })),
            Event::Evicted { node, silent } => {
                let fields = json!({ "detected_by": self.node, "silent_seconds": seconds(*silent) });
                JournalDraft { kind: "node.failed", node: node.clone(), fields }
            }
            Event::Member { node, change: MemberChange::Joined } if self.is_coordinator => {
                JournalDraft { kind: "node.joined", node: node.clone(), fields: json!({}) }
            }
            // Its detail is a key that is in use, which can be a session's ID.
            Event::AlertRaised { alert: alert @ AlertKind::HotKey, .. } => {
                self.local_entry("alert.raised", json!({ "alert": alert.name() }))
            }
            Event::AlertRaised { alert, detail } if self.is_coordinator || !alert.is_about_ring() => {
                self.local_entry("alert.raised", json!({ "alert": alert.name(), "why": detail }))
            }
            Event::AlertResolved { alert, after } if self.is_coordinator || !alert.is_about_ring() => {
                self.local_entry("alert.resolved", json!({ "alert": alert.name(), "after_seconds": seconds(*after) }))
            }
            Event::Draining => self.local_entry("node.draining", json!({})),
            Event::Left => self.local_entry("node.left", json!({})),
            Event::HookFailed { hook, partitions, reason } => {
                self.local_entry("hook.failed", json!({ "hook": hook, "partitions": partitions, "reason": reason }))
            }
            Event::HookHung { hook, partitions, limit } => {
                let fields = json!({ "hook": hook, "partitions": partitions, "limit_seconds": seconds(*limit) });
                self.local_entry("hook.hung", fields)
            }
            Event::TaskRestarted { task, reason, .. } => {
                self.local_entry("task.restarted", json!({ "task": task, "reason": reason }))
            }
            _ => return None,
        })
    }

    fn plan_entry(&self, event: &Event) -> Option<JournalDraft> {
        Some(match event {
            Event::Planned { version, members, moves } => {
                self.local_entry("plan.written", json!({ "version": version, "members": members, "moves": moves }))
            }
            Event::PlanFailed { reason } => self.local_entry("plan.failed", json!({ "reason": reason })),
            Event::FormerSets { missing, after } => {
                self.local_entry("plan.waits", json!({ "missing": missing, "at_most_seconds": seconds(*after) }))
            }
            Event::Config { paused, cordoned, pins } if self.is_coordinator => self
                .local_entry("config.changed", json!({ "paused": paused, "cordoned": cordoned, "pinned": pins.len() })),
            Event::ConfigRefused { reason } if self.is_coordinator => {
                self.local_entry("config.refused", json!({ "reason": reason }))
            }
            _ => return None,
        })
    }

    fn partition_entry(&self, event: &Event) -> Option<JournalDraft> {
        let entry = |kind, partition: &PartitionId, mut fields: Value| {
            fields["partition"] = json!(partition);
            Some(self.local_entry(kind, fields))
        };

        match event {
            Event::Owned { partition, epoch, origin } => {
                entry("partition.owned", partition, json!({ "epoch": epoch, "why": ownership_reason(*origin) }))
            }
            Event::Released { partition, epoch, why: reason } => {
                let reason = match reason {
                    Release::Handoff => "handed over",
                    Release::Lost => "lost",
                };

                entry("partition.released", partition, json!({ "epoch": epoch, "why": reason }))
            }
            Event::MoveFinished { partition, to, pause, bytes } => entry(
                "partition.moved",
                partition,
                json!({ "to": to, "pause_seconds": seconds(*pause), "bytes": bytes }),
            ),
            Event::MoveAbandoned { partition, to, reason, .. } => {
                entry("partition.move-failed", partition, json!({ "to": to, "reason": reason }))
            }
            Event::RecoveryFailed { partition, reason } => {
                entry("partition.recovery-failed", partition, json!({ "reason": reason }))
            }
            Event::Lost { partition, accepted } => {
                entry("partition.lost", partition, json!({ "starts_empty": accepted }))
            }
            Event::ReplicaAdded { partition, node } => entry("copy.added", partition, json!({ "to": node })),
            Event::ReplicaRemoved { partition, node, why: reason } => {
                entry("copy.removed", partition, json!({ "from": node, "why": removal_reason(*reason) }))
            }
            Event::CopyFailed { partition, to, reason, .. } => {
                entry("copy.failed", partition, json!({ "to": to, "reason": reason }))
            }
            Event::CopyShort { partition, to, evicted, .. } => {
                entry("copy.short-of-memory", partition, json!({ "to": to, "evicted": evicted }))
            }
            _ => None,
        }
    }
}

fn ownership_reason(origin: Origin) -> &'static str {
    match origin {
        Origin::Initial => "nobody had it",
        Origin::Takeover => "its owner is gone",
        Origin::Switch => "handed over",
        Origin::Abandoned => "a move was given up",
    }
}

fn removal_reason(reason: RemovalReason) -> &'static str {
    match reason {
        RemovalReason::Gone => "it is gone",
        RemovalReason::Silent => "it does not answer",
        RemovalReason::Unplanned => "it is planned elsewhere",
    }
}

/// Converts to seconds, truncated to milliseconds.
fn seconds(duration: Duration) -> f64 {
    duration.as_millis() as f64 / 1000.0
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn name(name: &str) -> NodeName {
        NodeName::new(name).unwrap()
    }

    fn entry_json(entries: &mut EntryBuilder, event: &Event) -> Option<Value> {
        entries.entry(event, |_| true).map(|entry| serde_json::from_slice(&entry.json(Duration::ZERO)).unwrap())
    }

    #[test]
    fn only_the_coordinator_records_ring_wide_events() {
        let mut entries = EntryBuilder::new(name("a"), false);
        let joined = Event::Member { node: name("b"), change: MemberChange::Joined };
        assert_eq!(entry_json(&mut entries, &joined), None);
        assert_eq!(entry_json(&mut entries, &Event::Coordinating(true)), None);
        assert_eq!(entry_json(&mut entries, &joined), Some(json!({ "type": "node.joined", "node": "b" })));
    }

    #[test]
    fn invalid_or_oversized_entries_are_rejected() {
        let is_writable = |kind, bytes| {
            EntryBuilder::new(name("a"), false).local_entry(kind, json!({ "x": "x".repeat(bytes) })).can_be_written()
        };

        assert_eq!(
            [is_writable("job.failed", 9), is_writable("job failed", 9), is_writable("job.failed", 1 << 20)],
            [true, false, false]
        );
    }

    #[test]
    fn entry_names_its_subject_and_reason() {
        let mut entries = EntryBuilder::new(name("a"), true);
        let evicted = Event::Evicted { node: name("b"), silent: Duration::from_millis(3_100) };
        let expected = json!({ "type": "node.failed", "node": "b", "detected_by": "a", "silent_seconds": 3.1 });
        assert_eq!(entry_json(&mut entries, &evicted), Some(expected));

        let removed = |node| Event::Member { node: name(node), change: MemberChange::Gone };
        assert_eq!(entry_json(&mut entries, &removed("b")), None, "it is written once");
        assert_eq!(entry_json(&mut entries, &removed("c")).unwrap()["detected_by"], "its supervisor");

        let lost = Event::Lost { partition: PartitionId::new(7), accepted: true };
        let expected = json!({ "type": "partition.lost", "node": "a", "partition": 7, "starts_empty": true });
        assert_eq!(entry_json(&mut entries, &lost), Some(expected));
    }
}
