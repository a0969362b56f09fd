//! Reads answered from the copies held here, where their owner does not answer; and from what this node owns, while it is cut off.
//!
//! How old an answer may be is the sum of how long its owner may have been dead, and of how far the copy may have been behind it:
//! - Nobody had evicted this node when it sent its last heartbeat that was acknowledged. Until then, so it was told by the store, the
//!   partition was the owner's; and an owner without a lease is replaced within a third of a lease after that has run out.
//! - An owner takes a copy out of the set that is silent for a while. One that answers, but is slow, knows how old the writes are that it
//!   is sent.

use std::sync::Arc;
use std::time::Duration;

use super::{Copies, Slot};
use crate::node::hooks::caught_now;
use crate::ring::Timing;
use crate::rpc::{CopyAnswer, Holders, ReadCopies};
use crate::service::{Gate, Request, ServiceError};
use crate::types::{ErrorCode, NodeId, PartitionId};

pub(in crate::node) struct CopyReads {
    copies: Arc<Copies>,
    gate: Arc<Gate>,
    holders: Holders,
    lease: Duration,
    /// From sending a heartbeat to where its gate closes.
    open_for: Duration,
}

impl CopyReads {
    pub(in crate::node) fn new(copies: Arc<Copies>, gate: Arc<Gate>, timing: &Timing, holders: Holders) -> Arc<Self> {
        Arc::new(Self { copies, gate, holders, lease: timing.lease, open_for: timing.act() })
    }

    /// Of a copy that is so far behind.
    fn age(&self, behind: Duration) -> Option<Duration> {
        let until = self.gate.until()?;
        let since_heartbeat = (self.copies.clock.now() + self.open_for).since(until);
        Some(since_heartbeat + self.lease * 4 / 3 + behind)
    }

    /// How far a whole copy may be behind its owner, while that lives.
    fn behind(&self, partition: PartitionId) -> Option<Duration> {
        let silent_after = self.copies.bounds.silent_after;
        match self.copies.slot(partition).as_deref() {
            Some(Slot::Follows(follower)) if follower.is_sharp() => {
                Some(silent_after + follower.behind(self.copies.clock.now(), silent_after))
            }
            // Its own, while it has no lease.
            Some(Slot::Leads(_)) => Some(Duration::ZERO),
            _ => None,
        }
    }
}

impl ReadCopies for CopyReads {
    fn me(&self) -> &NodeId {
        &self.copies.me
    }

    fn read(&self, partition: PartitionId, request: &Request) -> Result<CopyAnswer, ServiceError> {
        let refused = |why: &str| ServiceError::new(ErrorCode::Unavailable, format!("partition {partition}: {why}"));
        let none = || refused("this node has no complete replica");
        let behind = self.behind(partition).ok_or_else(none)?;
        if !(self.holders)(partition).contains(&self.copies.me) {
            return Err(refused("this node's replica is not in sync"));
        }
        let age = self.age(behind).ok_or_else(|| refused("this node has no lease"))?;
        let usual = self.copies.facts.consistency();
        let payload =
            caught_now(|| self.copies.service.read_copy(partition, request, usual)).map_err(|why| refused(&why))??;
        // Cleared meanwhile, it was a part of a copy perhaps.
        if self.behind(partition).is_some() { Ok(CopyAnswer { payload, age }) } else { Err(none()) }
    }
}
