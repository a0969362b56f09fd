//! The methods of `TestRing` that inject faults into the store, the bus and connections, and count them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::faults::{FaultKind, StoreFaults};
use super::link::Link;
use super::member::{DATA, HEARTBEAT};
use super::observer::{Observed, StoreChange};
use super::ring::TestRing;
use crate::coord::{Key, LeaseState, Record, Store};
use crate::ring::StaleRecords;
use crate::rpc::mem::{BusFaults, LinkShape};
use crate::types::NodeName;

impl TestRing {
    /// Sets the faults for later writes and watches of all nodes.
    pub fn set_store_faults(&self, faults: StoreFaults) {
        self.env.set_faults(faults);
    }

    /// Sets the faults for later messages.
    pub fn set_bus_faults(&self, faults: BusFaults) {
        self.switch.set_faults(faults);
    }

    /// Sets the state of both of a node's connections.
    ///
    /// # Panics
    /// If no node of this name is running. The same applies to the other methods that take a node name.
    pub fn set_link(&self, name: &str, link: Link) {
        let outage = self.outage();
        self.with_member(name, |member| member.set_link(link, outage));
    }

    /// Sets the state of a node's data connection, which carries everything but heartbeats. Combines with
    /// [`TestRing::set_link`].
    pub fn set_data_link(&self, name: &str, link: Link) {
        let outage = self.outage();
        self.with_member(name, |member| member.set_individual_link(DATA, link, outage));
    }

    /// Like `set_data_link`, for the heartbeat connection.
    pub fn set_heartbeat_link(&self, name: &str, link: Link) {
        let outage = self.outage();
        self.with_member(name, |member| member.set_individual_link(HEARTBEAT, link, outage));
    }

    /// Simulates a NATS outage for all nodes, including those added later. Combines with each node's own link state.
    pub fn set_nats_outage(&self, link: Link) {
        if link != Link::Up && self.outage() == Link::Up {
            self.env.count_fault(FaultKind::NatsAway);
        }

        self.record_outage(link);
        self.members().values_mut().for_each(|member| member.controls.set_outage(link));
    }

    /// Sets the range of this node's one-way delay to the store. Each delay is a random whole number of simulated
    /// milliseconds.
    pub fn set_store_delay(&self, name: &str, min: Duration, max: Duration) {
        self.with_member(name, |member| {
            member.connections.iter().for_each(|connection| connection.set_delay(min, max))
        });
    }

    /// Sets the maximum delay of each message to or from this node, in addition to [`BusFaults::delay`].
    pub fn set_bus_delay(&self, name: &str, max_delay: Duration) {
        self.with_member(name, |member| member.bus.set_delay(max_delay));
    }

    /// Sets the speed of a node's link to NATS, and from it. Messages and store operations wait in one ordered queue per
    /// direction. Heartbeats have their own connection, so only the latency and stalls delay them. Messages are lost
    /// only beyond 64 MiB in a queue, or if the node is disconnected when they are due.
    pub fn set_link_shape(&self, name: &str, outbound: LinkShape, inbound: LinkShape) {
        self.with_member(name, |member| {
            member.bus.link().outbound.set_shape(outbound);
            member.bus.link().inbound.set_shape(inbound);
        });
    }

    /// The current delays of both directions of a node's link added up, with their queues. See [`LinkShape`].
    pub fn link_round_trip(&self, name: &str) -> Duration {
        self.with_member(name, |member| {
            let link = member.bus.link();
            link.outbound.delay_behind_queue() + link.inbound.delay_behind_queue()
        })
    }

    /// Makes JetStream unresponsive, as when it has no leader, while core NATS keeps working. Until this is reset, no
    /// write is acknowledged, pending and new writes are either applied or lost, watches stall, and reads fail.
    pub fn set_jetstream_silent(&self, silent: bool) {
        self.env.set_silent(silent);
    }

    /// Makes the store lose its last `writes` writes (at most 4096), including acknowledged ones.
    pub fn roll_back(&self, writes: usize) {
        self.env.count_fault(FaultKind::Rollback);
        self.store().rollback(writes);
        self.env.observe(&Observed::Store(StoreChange::RolledBack { writes }));
    }

    /// Deletes the store and recreates it empty.
    pub fn recreate_store(&self) {
        self.env.count_fault(FaultKind::StoreRecreated);
        self.store().reset();
        self.env.observe(&Observed::Store(StoreChange::Recreated));
    }

    /// Removes a key as expiry would, leaving a delete marker. Returns false if the key does not exist.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn clean_up(&self, key: &str) -> bool {
        if !matches!(self.store().get(key).await, Ok(Some(entry)) if entry.value.is_some()) {
            return false;
        }

        self.env.count_fault(FaultKind::CleanUp);
        self.store().delete(key);
        self.env.observe(&Observed::Store(StoreChange::Removed { key: key.to_owned() }));

        true
    }

    /// Runs the garbage collection that nodes run every few minutes: the coordinator removes the records of stopped
    /// nodes that have not been written for `max_age` (an hour in production). Returns the names of those nodes.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn collect_garbage(&self, max_age: Duration) -> Vec<NodeName> {
        let nodes = self.participating_rings();

        let stale: Vec<StaleRecords> = nodes.iter().flat_map(|ring| ring.take_stale(max_age)).collect();
        let names = stale.iter().map(|stale| stale.node.clone()).collect();

        for StaleRecords { node, lease, member } in stale {
            let keys = [(Key::Member(node.clone()), member), (Key::Lease(node), Some(lease))];
            for (key, revision) in keys.into_iter().filter_map(|(key, revision)| Some((key, revision?))) {
                self.env.count_fault(FaultKind::CleanUp);
                // This accesses the fake store directly, which is always available.
                let _ = self.env.remove(&key.text(), revision).await;
            }
        }

        names
    }

    /// Returns the keys that an operator's clean-up or expiry may safely remove: those of nodes that left or were
    /// evicted, are not running, own nothing and are not in the plan.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) async fn stale_keys(&self) -> Vec<String> {
        let names_in_use = self.names_in_use().await;
        let mut stale = Vec::new();
        for name in self.all_names().into_iter().filter(|name| !names_in_use.contains(name)) {
            let lease = super::settle::record(self.store(), Key::Lease(name.clone())).await;
            if matches!(lease, Some(Record::Lease(lease)) if lease.state != LeaseState::Live) {
                stale.extend([Key::Member(name.clone()).text(), Key::Lease(name).text()]);
            }
        }

        stale
    }

    /// Returns how often each kind of fault has occurred, including zero counts.
    pub fn fault_counts(&self) -> BTreeMap<FaultKind, u64> {
        let bus = self.switch.fault_counts();
        let watches = self.store().fault_counts();
        let mut counts: BTreeMap<FaultKind, u64> = FaultKind::ALL.into_iter().map(|kind| (kind, 0)).collect();

        counts.extend(self.env.fault_counts());
        counts.extend([
            (FaultKind::WatchRepeated, watches.watch_repeat),
            (FaultKind::WatchGap, watches.watch_gap),
            (FaultKind::MessageDelayed, bus.delayed),
            (FaultKind::MessageReordered, bus.reordered),
            (FaultKind::MessageDuplicated, bus.duplicated),
            (FaultKind::MessageLost, bus.lost),
            (FaultKind::MessageSwallowed, bus.swallowed),
            (FaultKind::SubscribedLate, bus.subscribed_late),
        ]);

        counts
    }
}
