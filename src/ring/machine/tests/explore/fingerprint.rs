//! Canonical fingerprints, which decide when two model states are equivalent. They make the state space finite.
//! `stateright` is not used, because it leaves this and the convergence check to its user.
//!
//! Behaviour depends on durations rather than absolute times, on the order of a key's revisions rather than their
//! values, and on which operation a result belongs to rather than its ID. Each such number is tagged in its top byte,
//! so that the hasher can replace it with a canonical value:
//!
//! - a time, with its offset from now (the rules treat all times older than a lease alike);
//! - a revision, with its rank among the key's known revisions;
//! - an epoch or plan version, with its distance from the store's latest;
//! - an operation ID, with its order of first appearance.
//!
//! An unchanged part is not rehashed: everything but its tagged numbers is cached as one hash.

use std::hash::{Hash, Hasher};

use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::shared_part::SharedPart;
use super::state::{InFlightWrite, Kv, LEASE, Node, State, TimedDelivery};
use crate::coord::{Key, Record};
use crate::ring::machine::Machine;
use crate::ring::machine::state::MachineState;
use crate::ring::machine::tests::invariants::{Checker, GroundTruth};
use crate::types::Time;

/// Tags a time.
pub(super) const TIMES: u64 = 0x10 << 56;
/// Tags a time that is equivalent to now once it has passed.
const DEADLINES: u64 = 0x11 << 56;
/// Tags a time for which it matters only whether it has passed.
const DUE_FLAGS: u64 = 0x12 << 56;
/// Tags the revision of a non-lease key: the key's number, then a counter.
pub(super) const REVISIONS: u64 = 0x20 << 56;
/// Tags a lease's revision: the lease's creation index, then a counter. These sort in order of creation.
pub(super) const LEASES: u64 = 0x21 << 56;
/// Tags an operation ID.
pub(super) const OPS: u64 = 0x30 << 56;
/// Tags an epoch: its partition, then a counter.
pub(super) const EPOCHS: u64 = 0x40 << 56;
/// Tags a plan's version.
pub(super) const VERSIONS: u64 = 0x41 << 56;

const TAG_MASK: u64 = 0xff << 56;
const COUNTER_MASK: u64 = u32::MAX as u64;

/// The number that identifies a key within its tagged revisions.
pub(super) fn key_number(key: &Key) -> u64 {
    match key {
        Key::Meta => 0,
        Key::Config => 1,
        Key::Plan => 2,
        Key::Lease(node) | Key::Member(node) => 8 + u64::from(node.as_str().as_bytes()[1]),
        Key::Own(partition) => 4 + u64::from(partition.get()),
    }
}

/// The creation index of the lease that a revision belongs to.
pub(super) fn creation_index(revision: u64) -> usize {
    usize::try_from((revision & !TAG_MASK) >> 32).expect("fits")
}

/// The hash of a value's untagged data, and its tagged words, whose canonical form depends on the whole state.
#[derive(Debug)]
pub(super) struct Words {
    fixed: u128,
    tagged: Vec<u64>,
}

/// The hashed form of one part of a state.
#[derive(Debug)]
pub(super) struct PartDigest {
    body: Words,
    /// Items whose order is irrelevant, because they may arrive in any order.
    set: Vec<Words>,
}

/// A part of a state that can be fingerprinted.
pub(super) trait Digestible {
    fn digest(&self) -> PartDigest;
}

/// A hasher that records its input, setting tagged words aside.
#[derive(Default)]
struct Recorder {
    bytes: Vec<u8>,
    tagged: Vec<u64>,
}

fn recorded(feed: impl FnOnce(&mut Recorder)) -> Words {
    let mut words = Recorder { bytes: Vec::with_capacity(4096), tagged: Vec::with_capacity(256) };
    feed(&mut words);
    Words { fixed: xxh3_128(&words.bytes), tagged: words.tagged }
}

impl Hasher for Recorder {
    fn finish(&self) -> u64 {
        xxh3_64(&self.bytes)
    }

    fn write(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    fn write_u64(&mut self, word: u64) {
        let fixed = match word & TAG_MASK {
            // A lease's first revision is also the node's age, so it is hashed as it is.
            LEASES if word & COUNTER_MASK == 0 => word,
            tag @ (TIMES | DEADLINES | DUE_FLAGS | REVISIONS | LEASES | OPS | EPOCHS | VERSIONS) => {
                self.tagged.push(word);
                tag
            }
            _ => word,
        };

        self.bytes.extend_from_slice(&fixed.to_le_bytes());
    }

    fn write_isize(&mut self, number: isize) {
        // Only enum discriminants are hashed as `isize`, so one byte suffices.
        self.bytes.push(number as u8);
    }
}

/// Hashes everything that a machine's behaviour depends on. Its own clock is omitted, because a deadline can be in the
/// past only if it is due.
fn hash_machine(machine: &Machine, words: &mut Recorder) {
    let MachineState {
        identity,
        timing: _,
        now: _,
        view,
        refills,
        // This only saves work.
        tracked_membership: _,
        // Only an alert reads this.
        has_reused_name: _,
        ring_seen,
        leases_seen,
        stage,
        lease,
        suspended_at,
        disconnected_at,
        drain_requested_at,
        // No drain times out in the model.
        drain_progress_at: _,
        last_grace_until: _,
        // The model has no jobs.
        job_grace: _,
        leaves_permanently,
        awaited_successors,
        failure_reason,
        member_op,
        member_retry_at,
        member_conflict_at,
        observer,
        coordination,
        slots,
        pacing,
        last_reconcile_context,
        // This only delays the third join of a node. Its times would multiply the states.
        crash_histories: _,
        // These matter only in later generations, which the model does not have.
        started_at: _,
        restoring: _,
        first_epoch: _,
        previous_lease: _,
        generation_wait_reported: _,
        store_revision: _,
        last_op: _,
        actions: _,
    } = &machine.state;

    identity.incarnation_id.hash(words);
    (view, ring_seen, leases_seen, stage, lease).hash(words);
    (suspended_at, disconnected_at, drain_requested_at, leaves_permanently, awaited_successors, failure_reason)
        .hash(words);
    (member_op, member_retry_at, member_conflict_at, observer, coordination, slots, last_reconcile_context).hash(words);
    (pacing, refills).hash(words);

    // These times are compared even when they are older than a lease.
    refills.declined.values().for_each(|until| drain_requested_at.map(|at| at < *until).hash(words));
}

/// Hashes a pending item. All overdue times are equivalent.
fn hash_pending<T: Hash>(pending: &TimedDelivery<T>, words: &mut Recorder) {
    pending.item.hash(words);
    [pending.from, pending.by].iter().for_each(|at| words.write_u64(retagged(*at, DEADLINES)));
}

fn retagged(at: Time, tag: u64) -> u64 {
    at.as_nanos() & !TAG_MASK | tag
}

impl Digestible for Node {
    fn digest(&self) -> PartDigest {
        let Self { name: _, session, machine, paused, gate, partitions, scope, ring, leases, inbox } = self;
        let body = recorded(|words| {
            (session, paused, gate, partitions, scope).hash(words);
            machine.is_some().hash(words);

            if let Some(machine) = machine {
                words.write_u64(machine.next_wake().map_or(DUE_FLAGS | !TAG_MASK, |at| retagged(at, DUE_FLAGS)));
                hash_machine(machine, words);
            }

            for queue in [ring, leases] {
                queue.len().hash(words);
                queue.iter().for_each(|pending| hash_pending(pending, words));
            }
        });

        let set = inbox.iter().map(|pending| recorded(|words| hash_pending(pending, words))).collect();
        PartDigest { body, set }
    }
}

impl Digestible for Kv {
    fn digest(&self) -> PartDigest {
        let body = recorded(|words| {
            (&self.records, &self.former_members, &self.leases_written, self.lease_write_counts.len()).hash(words)
        });
        PartDigest { body, set: Vec::new() }
    }
}

impl Digestible for Checker {
    fn digest(&self) -> PartDigest {
        PartDigest { body: recorded(|words| self.hash(words)), set: Vec::new() }
    }
}

fn digest_write(write: &InFlightWrite) -> Words {
    let InFlightWrite { process, session, op, key, expected, record, by, deadline, stray } = write;
    recorded(|words| {
        (process, session, op, key, expected, record, stray).hash(words);

        if !stray {
            words.write_u64(retagged(*by, DEADLINES));
            deadline.hash(words);
        }
    })
}

/// Rewrites tagged words into canonical form while building a fingerprint.
struct Canonicaliser {
    now: Time,
    /// Every revision in the state, sorted. Only a revision's rank matters.
    revisions: Vec<u64>,
    version: u64,
    /// The latest epoch of each partition.
    epochs: Vec<u64>,
    ops: Vec<u64>,
    bytes: Vec<u8>,
}

impl Canonicaliser {
    fn new(kv: &Kv, now: Time, mut revisions: Vec<u64>) -> Self {
        let version = match kv.records.get(&Key::Plan) {
            Some((_, Record::Plan(plan))) => plan.version,
            _ => 0,
        };

        let epochs = super::state::PARTITIONS
            .ids()
            .map(|partition| kv.claim(partition).map_or(0, |claim| claim.epoch.get()))
            .collect();

        revisions.sort_unstable();
        revisions.dedup();
        Self { now, revisions, version, epochs, ops: Vec::with_capacity(32), bytes: Vec::with_capacity(8192) }
    }

    fn canonical(&mut self, word: u64) -> u64 {
        match word & TAG_MASK {
            TIMES => TIMES | self.span(word),
            DEADLINES => TIMES | self.span((word & !TAG_MASK | TIMES).max(self.now.as_nanos())),
            DUE_FLAGS => u64::from(word & !TAG_MASK | TIMES <= self.now.as_nanos()),
            REVISIONS | LEASES => {
                let rank = self.revisions.partition_point(|known| *known < word);
                let first = self.revisions.partition_point(|known| *known < word & !COUNTER_MASK);
                word & !COUNTER_MASK | 1 << 31 | (rank - first) as u64
            }
            OPS => {
                let known = self.ops.iter().position(|op| *op == word);
                OPS | known.unwrap_or_else(|| {
                    self.ops.push(word);
                    self.ops.len() - 1
                }) as u64
            }
            EPOCHS => {
                let last = self.epochs[usize::try_from((word & !TAG_MASK) >> 32).expect("fits")];
                word & !COUNTER_MASK | last.wrapping_sub(word) & COUNTER_MASK
            }
            VERSIONS => VERSIONS | self.version.wrapping_sub(word) & COUNTER_MASK,
            _ => word,
        }
    }

    /// The offset from one lease ago, clamped at both ends. Only hook limits lie many leases ahead, and no hook runs
    /// that long in the model.
    fn span(&self, word: u64) -> u64 {
        let past = (self.now - LEASE).as_nanos();
        let never = (LEASE * 8).as_nanos() as u64;
        word.saturating_sub(past).min(never)
    }

    fn put(&mut self, words: &Words) {
        self.bytes.extend_from_slice(&words.fixed.to_le_bytes());

        for word in &words.tagged {
            let word = self.canonical(*word);
            self.bytes.extend_from_slice(&word.to_le_bytes());
        }
    }

    /// Appends the items in an order that is independent of their arrival.
    fn put_set(&mut self, set: &[Words]) {
        let mut sorted: Vec<(Vec<u8>, &Words)> = set.iter().map(|words| (self.preview_bytes(words), words)).collect();
        sorted.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        self.bytes.push(set.len() as u8);
        sorted.iter().for_each(|(_, words)| self.put(words));
    }

    /// The bytes that `words` would produce if appended next. Operation IDs first seen here, which no machine awaits
    /// any more, are not registered.
    fn preview_bytes(&mut self, words: &Words) -> Vec<u8> {
        let start = self.bytes.len();
        let known = self.ops.len();
        self.put(words);
        self.ops.truncate(known);

        self.bytes.split_off(start)
    }
}

impl State {
    /// A 128-bit fingerprint, equal for equivalent states. The chance of any collision among 10^8 states is below
    /// 10^-22.
    pub(super) fn fingerprint(&self) -> u128 {
        let Self { now, nodes, kv, writes, budget, checker, scenario: _ } = self;
        let mut parts: Vec<&PartDigest> = nodes.iter().map(SharedPart::cached_digest).collect();
        parts.extend([kv.cached_digest(), checker.cached_digest()]);

        let writes: Vec<Words> = writes.iter().map(digest_write).collect();
        let all_words = parts.iter().flat_map(|part| std::iter::once(&part.body).chain(&part.set)).chain(&writes);
        let revisions =
            all_words.flat_map(|words| &words.tagged).filter(|word| matches!(**word & TAG_MASK, REVISIONS | LEASES));
        let mut canonicaliser = Canonicaliser::new(kv, *now, revisions.copied().collect());

        canonicaliser.put(&recorded(|words| budget.hash(words)));

        for part in parts {
            canonicaliser.put(&part.body);
            canonicaliser.put_set(&part.set);
        }

        canonicaliser.put_set(&writes);
        xxh3_128(&canonicaliser.bytes)
    }
}
