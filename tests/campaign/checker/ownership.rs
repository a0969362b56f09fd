//! Reconstructs partition ownership from the ring's records and their server timestamps, without relying on any node.
//!
//! Takes every observed change to a claim or lease. Reports two owners in one epoch, decreasing epochs, evictions, and
//! the intervals in which a partition may have lost its entries because no in-sync replica survived.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::Duration;

use nats_ring::internals::coord::{Claim, ClaimState, Lease, LeaseState};
use nats_ring::types::{Incarnation, NodeId};

use super::register::Loss;
use crate::history::{Moment, nanos};

/// Tolerance for clock differences: record timestamps and client timestamps come from different processes.
const SLACK: Duration = Duration::from_millis(50);

/// The configured number of replicas.
const REPLICAS: usize = 3;

/// A change in the ring's bucket, with its server timestamp.
#[derive(Debug, Clone)]
pub struct Change {
    pub at: Moment,
    pub what: What,
}

#[derive(Debug, Clone)]
pub enum What {
    Claim(usize, Claim),
    Lease(String, Lease),
}

/// A node whose lease was revoked by another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Eviction {
    pub node: String,
    pub at: Moment,
}

/// The ownership history of a ring.
#[derive(Debug, Default)]
pub struct Ownership {
    /// Changes of each partition's claim, in order.
    claims: BTreeMap<usize, Vec<(Moment, Claim)>>,
    /// When each incarnation stopped being live.
    ended: HashMap<Incarnation, Moment>,
    /// Intervals that began with all replicas in sync, and in which at most one node was faulty.
    pub single_faults: Vec<Range<Moment>>,
    pub evictions: Vec<Eviction>,
    /// Violations found while building the history.
    pub wrong: Vec<String>,
}

impl Ownership {
    /// Builds the history from `changes`, which must be in revision order.
    pub fn of(changes: &[Change]) -> Self {
        let mut ownership = Self::default();
        let mut leases: HashMap<&str, (Moment, &Lease)> = HashMap::new();
        for Change { at, what } in changes {
            match what {
                What::Lease(node, lease) => {
                    ownership.lease(*at, node, lease, leases.insert(node, (*at, lease)));
                }
                What::Claim(partition, claim) => ownership.claim(*at, *partition, claim),
            }
        }

        ownership
    }

    fn lease(&mut self, at: Moment, node: &str, lease: &Lease, before: Option<(Moment, &Lease)>) {
        if let Some((seen, before)) = before.filter(|(_, before)| before.incarnation != lease.incarnation) {
            // The end of the previous incarnation was missed, because the bucket retains one record per key. Use the
            // last time it was seen live as a lower bound.
            self.ended.entry(before.incarnation).or_insert(seen);
        }

        if lease.state != LeaseState::Live {
            self.ended.entry(lease.incarnation).or_insert(at);
        }

        let already = before.is_some_and(|(_, b)| b.incarnation == lease.incarnation && b.state == LeaseState::Evicted);
        if lease.state == LeaseState::Evicted && !already {
            self.evictions.push(Eviction { node: node.to_owned(), at });
        }
    }

    fn claim(&mut self, at: Moment, partition: usize, claim: &Claim) {
        let order = |claim: &Claim| (claim.generation, claim.epoch);
        let claims = self.claims.entry(partition).or_default();
        if let Some((_, last)) = claims.last() {
            if order(claim) < order(last) {
                self.wrong.push(format!("partition {partition}: epoch {} came after {}", claim.epoch, last.epoch));
            }

            if order(claim) == order(last) && claim.owner != last.owner {
                let one = &last.owner;
                let other = &claim.owner;
                self.wrong.push(format!("partition {partition}: two owners at epoch {}: {one}, {other}", claim.epoch));
            }
        }

        claims.push((at, claim.clone()));
    }

    /// The node that claimed the partition at this epoch, if the claim was observed.
    pub fn owner(&self, partition: usize, epoch: u64) -> Option<&NodeId> {
        let claims = self.claims.get(&partition)?;
        claims.iter().find(|(_, claim)| claim.epoch.get() == epoch).map(|(_, claim)| &claim.owner)
    }

    /// Whether the node was seen to claim the partition at a later epoch.
    pub fn owns_later(&self, partition: usize, epoch: u64, node: &str) -> bool {
        let mut claims = self.claims.get(&partition).into_iter().flatten();
        claims.any(|(_, claim)| claim.epoch.get() > epoch && claim.owner.node.as_str() == node)
    }

    /// The number of observed ownership changes.
    pub fn changes(&self) -> usize {
        self.claims
            .values()
            .map(|claims| claims.windows(2).filter(|two| two[0].1.epoch != two[1].1.epoch).count())
            .sum()
    }

    pub fn has_single_fault(&self, at: Moment) -> bool {
        self.single_faults.iter().any(|interval| interval.contains(&at))
    }

    /// Whether the latest claim of every partition lists all its replicas, on live nodes.
    pub fn is_fully_replicated(&self) -> bool {
        self.claims.values().filter_map(|claims| claims.last()).all(|(_, claim)| {
            let live = claim.replicas.iter().filter(|replica| !self.ended.contains_key(&replica.incarnation));
            claim.state == ClaimState::Held && live.count() >= REPLICAS
        })
    }

    /// The number of partitions with a claim that was written since then and lacks a replica.
    pub fn under_replicated_since(&self, since: Moment) -> usize {
        let lacks_replica = |(at, claim): &(Moment, Claim)| *at >= since && claim.replicas.len() < REPLICAS;
        self.claims.values().filter(|claims| claims.iter().any(lacks_replica)).count()
    }

    /// The intervals in which the partition's entries may have been lost.
    ///
    /// No loss is allowed between two claims if the former owner was still live at the second (a handoff), or if the
    /// new owner was in the recorded in-sync set, whose members have every acknowledged write. Loss is allowed if no
    /// such member survived, if the claim was released, or if intermediate claims were not observed. A single
    /// faulty node allows none, whatever the in-sync set said.
    pub fn losses(&self, partition: usize) -> Vec<Loss> {
        let Some(claims) = self.claims.get(&partition) else { return Vec::new() };

        let slack = nanos(SLACK);
        let pairs = claims.windows(2).filter(|two| two[0].1.epoch != two[1].1.epoch);
        let lost = pairs.filter_map(|two| {
            let (before_at, before) = &two[0];
            let (at, claim) = &two[1];
            let member = before.replicas.contains(&claim.owner) && claim.owner != before.owner;
            let unseen = claim.epoch.get() > before.epoch.get() + 1 || claim.generation != before.generation;
            let ended = self.ended.get(&before.owner.incarnation).copied().filter(|ended| *ended <= at + slack);

            let from = match (unseen || before.state == ClaimState::Released, ended) {
                (true, Some(ended)) => Some(ended.min(*before_at)),
                (true, None) => Some(*before_at),
                (false, ended) => ended,
            };

            if member && !unseen {
                return None;
            }

            from.map(|from| Loss { from: from - slack, to: at + slack })
        });

        lost.filter(|loss| !self.has_single_fault(loss.to - slack)).collect()
    }
}
