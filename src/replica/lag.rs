//! Measures how far a partition's followers lag, for backpressure, and tells slow followers from silent ones.
//!
//! A write is *replicated* once it would survive a crash of the owner and no responsive member lacks it. That is the
//! same as committed, except while a member is *stalled*: it has stopped responding, and has not been removed yet.

use std::time::Duration;

use super::bounds::Bounds;
use super::leader::Leader;
use super::peer::{Peer, PeerPosition};
use crate::types::{NodeId, Time, Version};

/// However much progress its link makes, a follower is excused for at most this many silence timeouts: one lease. A
/// slower one would throttle all writes.
const MAX_EXCUSED_SILENCES: u32 = 4;

impl Bounds {
    /// The longest time for which a member can owe a reply before it is reported as silent.
    pub(crate) fn longest_silence(&self) -> Duration {
        self.silent_after * (MAX_EXCUSED_SILENCES + 1)
    }
}

/// The writes of the current owner that are not replicated yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct ReplicaLag {
    /// The last replicated write.
    pub(crate) replicated: Version,
    pub(crate) bytes: usize,
    /// When the oldest was executed.
    pub(crate) since: Option<Time>,
    /// Whether there are members, and all are stalled.
    pub(crate) is_stalled: bool,
}

impl Leader {
    pub(crate) fn lag(&self) -> ReplicaLag {
        let position = |peer: &Peer| peer.acknowledged().unwrap_or_default();
        let members = || self.peers.values().filter(|peer| peer.is_member());
        let slowest_responsive = members().filter(|peer| !peer.stalled && !peer.silent).map(position).min();

        // A successor fetches the writes of the most advanced survivor.
        let Some(acknowledged) = slowest_responsive.or_else(|| members().map(position).max()) else {
            return ReplicaLag { replicated: self.tail(), ..ReplicaLag::default() };
        };

        let replicated = acknowledged.max(self.committed()).max(self.inherited_tail);
        let (bytes, since) = self.log.extent_after(replicated);

        ReplicaLag { replicated, bytes, since, is_stalled: slowest_responsive.is_none() }
    }

    /// Postpones the silence of the overdue followers whose messages may only be queued, and marks the others as
    /// stalled. `silence_begins_at` receives a follower and the time since which it has owed a reply.
    pub(crate) fn check_overdue(&mut self, now: Time, silence_begins_at: impl Fn(&NodeId, Time) -> Time) {
        let silent_after = self.bounds().silent_after;
        let is_overdue = |peer: &Peer| peer.overdue_at(silent_after).is_some_and(|at| now >= at);

        for (node, peer) in self.peers.iter_mut().filter(|(_, peer)| is_overdue(peer)) {
            if !peer.has_failed
                && let Some(since) = peer.unacked_since
            {
                peer.excused_until = silence_begins_at(node, since).min(since + silent_after * MAX_EXCUSED_SILENCES);
            }

            peer.stalled |= is_overdue(peer);
        }
    }

    /// When `check_overdue` next has work.
    pub(crate) fn next_overdue(&self) -> Option<Time> {
        if self.replaced {
            return None;
        }

        self.peers.values().filter_map(|peer| peer.overdue_at(self.bounds().silent_after)).min()
    }

    pub(crate) fn silent_members(&self) -> impl Iterator<Item = &NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.silent && peer.in_sync).map(|(node, _)| node)
    }

    /// Whether the node is in the in-sync set, but cannot catch up from the log.
    pub(crate) fn member_needs_full_sync(&self, node: &NodeId) -> bool {
        self.peers.get(node).is_some_and(|peer| peer.in_sync && peer.position == PeerPosition::NeedsFullSync)
    }
}
