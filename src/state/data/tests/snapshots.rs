//! A snapshot that is written while its partition changes, followed by those changes, gives the owner's data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use crate::service::ReplicatedChange;
use crate::state::api::turn::{TimerUpdate, TurnEffects, Update};
use crate::state::data::change::{FinishedTurn, PlannedChange};
use crate::state::data::due::AttemptQueue;
use crate::state::data::job::{JobRow, JobStatus, KeyJob};
use crate::state::data::partition::PartitionState;
use crate::state::data::rows::{self, MessageId, OutgoingMessage, ReplyRow, Row};
use crate::state::data::sends::{KeySend, SendRow};
use crate::state::data::snapshot::SnapshotCursor;
use crate::types::{Epoch, PartitionId, RandomSource, RequestId, Time, Version};

const GENERATED_MAX_BYTES: u64 = u64::MAX;

/// A partition that makes random changes.
struct Owner {
    data: PartitionState,
    rng: RandomSource,
    now: Time,
}

impl Owner {
    fn change(&mut self) -> ReplicatedChange {
        self.now = self.now + Duration::from_millis(self.rng.up_to(20));

        let version = Version { epoch: Epoch::new(1), sequence: self.data.version().sequence + 1 };
        let change = match self.data.outbox().first_key_value() {
            Some((id, _)) if self.rng.hits(0.3) => vec![Row::Message { id: *id, message: None }],
            _ if self.rng.hits(0.05) => {
                let checkpoint = json!({ "through": version.sequence / 2, "behind": {} });
                let position = json!({
                    "selection": 1, "version": [1, 1], "generation": 0, "newest_nanos": 0, "checkpoint": checkpoint,
                });
                vec![Row::Position(serde_json::from_value(position).unwrap())]
            }
            _ if self.rng.hits(0.02) => vec![Row::Origin(super::origin())],
            _ if self.rng.hits(0.2) => {
                let status = Box::new(self.draw_job_status());
                vec![Row::Job(JobRow::Status { key: self.draw_key(), name: self.draw_job_name(), status })]
            }
            _ if self.rng.hits(0.3) => self.draw_delivery(version),
            _ => PlannedChange::of(self.draw_turn(), &self.data, version).rows,
        };

        let body = rows::encode(&change).unwrap();
        self.data.apply(change, version, self.now, GENERATED_MAX_BYTES);

        ReplicatedChange { version, made: self.now, body }
    }

    fn draw_turn(&self) -> FinishedTurn {
        let rng = &self.rng;
        let key = self.draw_key();
        let message = OutgoingMessage { subject: "x".to_owned(), headers: Vec::new(), body: Bytes::from("body") };

        let effects = TurnEffects {
            state: self.draw_update(Arc::from(rng.number().to_string())),
            timers: (0..rng.up_to(2)).map(|_| self.draw_timer()).collect(),
            cancels_named_timers: rng.hits(0.1),
            finished_send: self.data.sends.next_for(&key),
            discards_sends: rng.hits(0.1),
            messages: vec![message; rng.up_to(2) as usize],
            discards_messages: rng.hits(0.1),
            cancels_jobs: rng.hits(0.1),
            cancelled_jobs: vec![self.draw_job_name()],
            ..TurnEffects::default()
        };

        let id =
            if rng.hits(0.5) { RequestId::generate(rng) } else { RequestId::from_u128(u128::MAX - self.draw_u128()) };
        let reply = ReplyRow { id, fingerprint: 1, age_ms: 0, remaining_ms: 3_600_000, outcome: Ok(Box::from(*b"1")) };

        let job = KeyJob { key: Arc::clone(&key), name: self.draw_job_name(), id, ..super::job() };

        FinishedTurn {
            key,
            jobs: Vec::from_iter(rng.hits(0.5).then(|| (job, JobStatus::default()))),
            sends: (0..rng.up_to(1)).map(|_| (self.draw_partition(), self.draw_send())).collect(),
            effects,
            may_use_reserve: false,
            reply: rng.hits(0.7).then_some(reply),
            mark: self.data.applied.mark_for(&rng.up_to(60).to_string(), self.data.version().sequence + 1, 0),
        }
    }

    fn draw_key(&self) -> Arc<str> {
        format!("key-{}", self.rng.up_to(20)).into()
    }

    fn draw_job_name(&self) -> Arc<str> {
        self.rng.up_to(2).to_string().into()
    }

    fn draw_job_status(&self) -> JobStatus {
        let outcome = self.rng.hits(0.5).then(|| Ok(self.rng.number().to_string().into()));

        let failures = self.rng.up_to(9) as u32;
        JobStatus { failures, last_error: None, delay_ms: self.rng.up_to(1000), outcome, is_held_back: failures > 6 }
    }

    fn draw_partition(&self) -> PartitionId {
        PartitionId::new(self.rng.up_to(3) as u16)
    }

    fn draw_timer(&self) -> TimerUpdate {
        TimerUpdate {
            name: self.rng.hits(0.5).then(|| "a".into()),
            delay: self.rng.hits(0.7).then(|| Duration::from_millis(3_600_000 + self.rng.up_to(1000))),
            id: self.rng.hits(0.5).then(|| RequestId::generate(&self.rng)),
        }
    }

    fn draw_send(&self) -> Arc<KeySend> {
        Arc::new(KeySend { from: self.draw_key(), to: self.draw_key(), ..super::send() })
    }

    fn draw_delivery(&self, version: Version) -> Vec<Row> {
        let position = MessageId { version, index: 0 };

        vec![
            Row::Send(SendRow::Received { position, send: self.draw_send() }),
            Row::Send(SendRow::Mark { source: self.draw_partition(), through: position }),
            Row::Send(SendRow::Delivered { target: self.draw_partition(), through: position }),
        ]
    }

    fn draw_u128(&self) -> u128 {
        self.rng.number().into()
    }

    fn draw_update<T>(&self, value: T) -> Update<T> {
        match self.rng.up_to(3) {
            0 => Update::Keep,
            1 => Update::Clear,
            _ => Update::Set(value),
        }
    }
}

fn replies(data: &PartitionState, now: Time) -> BTreeMap<RequestId, ReplyRow> {
    let rows = [false, true].into_iter().flat_map(|is_generated| data.replies.window(is_generated).rows_from(0, now));
    rows.map(|(_, row)| (row.id, row)).collect()
}

/// Takes a snapshot with changes between its chunks, and returns the replica that results.
fn full_sync(owner: &mut Owner) -> PartitionState {
    let chunk_bytes = 128 + owner.rng.up_to(400) as usize;
    let mut replica = PartitionState::default();
    let mut changes = Vec::new();
    let mut cursor = SnapshotCursor::START;

    while let Some(chunk) = cursor.next_chunk(&owner.data, chunk_bytes, owner.now).unwrap() {
        assert!(chunk.len() <= chunk_bytes);
        replica.apply(rows::decode(&chunk).unwrap(), Version::default(), owner.now, GENERATED_MAX_BYTES);

        for _ in 0..owner.rng.up_to(4) {
            changes.push(owner.change());
        }
    }

    for change in changes {
        replica.apply(rows::decode(&change.body).unwrap(), change.version, change.made, GENERATED_MAX_BYTES);
    }

    replica
}

#[test]
fn a_snapshot_taken_during_changes_plus_those_changes_equals_the_owners_data() {
    for seed in 0..300 {
        let mut owner = Owner { data: PartitionState::default(), rng: RandomSource::seeded(seed), now: Time::ZERO };
        for _ in 0..seed % 100 {
            owner.change();
        }

        let replica = full_sync(&mut owner);
        let Owner { data, now, .. } = &owner;

        assert_eq!(replica.history(), data.history(), "seed {seed}");
        assert_eq!(replica.keys(), data.keys(), "seed {seed}");
        assert_eq!(replica.applied, data.applied, "seed {seed}");
        assert_eq!(replica.outbox(), data.outbox(), "seed {seed}");
        assert_eq!(replies(&replica, *now), replies(data, *now), "seed {seed}");
        assert_eq!(replica.usage(), data.usage(), "seed {seed}");
        assert_eq!(replica.bytes(), data.bytes(), "seed {seed}");
        assert_eq!(replica.timer_count(), data.timer_count(), "seed {seed}");
        assert_eq!(replica.sends.outgoing(), data.sends.outgoing(), "seed {seed}");
        assert_eq!(replica.sends.marks(), data.sends.marks(), "seed {seed}");
        assert!(replica.sends.inbox().keys().eq(data.sends.inbox().keys()), "seed {seed}");

        let jobs = |data: &PartitionState| {
            Vec::from_iter(data.jobs.all().values().map(|stored| (Arc::clone(&stored.job), stored.status(*now))))
        };
        assert_eq!(jobs(&replica), jobs(data), "seed {seed}");

        let next_timer = |data: &PartitionState| data.timers.next_attempt_at(AttemptQueue::FirstAttempts);
        assert_eq!(next_timer(&replica), next_timer(data), "seed {seed}");
    }
}
