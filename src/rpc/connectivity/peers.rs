//! Tracks where the peers were last seen, and selects the few that a probe or survey covers.

use std::collections::{BTreeMap, BTreeSet};

use rand::seq::SliceRandom;

use crate::rpc::routes::RouteTable;
use crate::rpc::wire::peer_probe::PeerReport;
use crate::types::{NodeId, SharedSort};

/// A survey covers this many silent peers and this many others, in a ring of any size.
const SAMPLE_SIZE: usize = 4;

/// A node or client of a ring.
pub(crate) trait Participant: Send + Sync + 'static {
    /// `None` if it routes no requests.
    fn table(&self) -> Option<RouteTable>;

    /// The nodes that it needs to reach. `None` while they are unknown.
    fn peers(&self) -> Option<RingPeers> {
        Some(RingPeers { me: None, others: self.table()?.owners() })
    }

    /// For each partition of which it has a replica, the other nodes that have one.
    fn fellow_replicas(&self) -> Vec<Vec<NodeId>> {
        Vec::new()
    }
}

pub(crate) struct RingPeers {
    /// `None` for a client, and for a node without a lease.
    pub(crate) me: Option<NodeId>,
    pub(crate) others: Vec<NodeId>,
}

#[derive(Default)]
pub(super) struct PeerBook {
    pub(super) me: Option<NodeId>,
    reports: BTreeMap<NodeId, Option<PeerReport>>,
    /// The peers that have not answered their last probe.
    pub(super) silent: BTreeSet<NodeId>,
    /// The peers that have yet to be probed in this round.
    round: Vec<NodeId>,
}

impl PeerBook {
    /// A node that has been evicted must not forget its silent peers while it reads the plan again.
    pub(super) fn update(&mut self, peers: Option<RingPeers>) {
        let Some(RingPeers { me, others }) = peers else {
            self.me = None;
            return;
        };

        self.me = me;
        if others.len() == self.reports.len() && others.iter().all(|id| self.reports.contains_key(id)) {
            return;
        }

        let mut known = std::mem::take(&mut self.reports);
        for id in others {
            let report = known.remove(&id).flatten();
            self.reports.insert(id, report);
        }

        self.silent.retain(|id| self.reports.contains_key(id));
        self.round.retain(|id| self.reports.contains_key(id));
    }

    pub(super) fn next_in_turn(&mut self) -> Option<NodeId> {
        if self.round.is_empty() {
            self.round.extend(self.reports.keys().cloned());
            self.round.shuffle(&mut rand::rng());
        }

        self.round.pop()
    }

    pub(super) fn report(&self, id: &NodeId) -> Option<&PeerReport> {
        self.reports.get(id)?.as_ref()
    }

    pub(super) fn record_report(&mut self, id: &NodeId, report: PeerReport) {
        if let Some(known) = self.reports.get_mut(id) {
            *known = Some(report);
        }
    }

    pub(super) fn record_probe(&mut self, id: &NodeId, has_answered: bool) {
        if has_answered {
            self.silent.remove(id);
        } else if self.reports.contains_key(id) {
            self.silent.insert(id.clone());
        }
    }

    /// A sample of the silent peers, or of the others, that covers as many servers as it can.
    pub(super) fn sample(&self, is_silent: bool, own_server: &str) -> Vec<NodeId> {
        let mut candidates = Vec::from_iter(self.reports.keys().filter(|id| self.silent.contains(id) == is_silent));
        candidates.shuffle(&mut rand::rng());

        let mut counts = BTreeMap::<_, usize>::new();
        let mut ranked = Vec::new();
        for id in candidates {
            let server = self.report(id).map(|report| report.server.as_str());
            let count = counts.entry(server).or_default();

            *count += 1;
            ranked.push(((*count, server != Some(own_server)), id));
        }

        ranked.shared_sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().take(SAMPLE_SIZE).map(|(_, id)| id.clone()).collect()
    }
}
