//! Observes the ring's state by watching its bucket.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nats_ring::connect::Connection;
use nats_ring::coord::nats::NatsStore;
use nats_ring::internals::coord::{
    Claim, ClaimState, Key, PlanRecord, Record, RecordEvent, RecordWatcher, Store, Update, WatchScope, read_meta,
};
use nats_ring::types::{NodeName, RingName};

use super::worker::RING;
use crate::common::nats_server::NatsServer;

/// Polling interval. Checking every partition after each change would cost more than running a node.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Interval between progress lines during a wait.
const REPORT_EVERY: Duration = Duration::from_secs(10);

pub struct Observed {
    _connection: Connection,
    follower: RecordWatcher,
    claims: HashMap<usize, Claim>,
    plan: Option<PlanRecord>,
    plans: usize,
    changes: usize,
    /// Incarnations that a plan dropped. While no node is killed, these are evictions caused by overload.
    dropped: usize,
}

impl Observed {
    /// Waits for the ring to exist.
    pub async fn begin(server: &NatsServer) -> Self {
        let connection = server.connect().await;
        let ring = RingName::new(RING).unwrap();
        loop {
            if let Ok(Some(store)) = NatsStore::find(&connection, &ring).await
                && let Ok(Some(_)) = read_meta(&store).await
                && let Ok(identity) = store.identity().await
            {
                let follower = RecordWatcher::new(Arc::new(store), WatchScope::Ring, identity);
                let claims = HashMap::new();
                let plan = None;

                return Self { _connection: connection, follower, claims, plan, plans: 0, changes: 0, dropped: 0 };
            }

            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn take(&mut self) {
        match self.follower.next().await {
            Some(RecordEvent::Snapshot(updates)) => updates.into_iter().for_each(|update| self.note(update)),
            Some(RecordEvent::Change(update)) => self.note(update),
            Some(RecordEvent::Reset(reason)) => panic!("the ring began anew: {reason}"),
            None => panic!("nothing more to see"),
        }
    }

    fn note(&mut self, update: Update) {
        match (update.key, update.record) {
            (Key::Own(partition), Record::Own(claim)) => {
                self.changes += 1;
                self.claims.insert(partition.index(), claim);
            }
            (Key::Plan, Record::Plan(plan)) => {
                self.plans += 1;
                let previous = self.plan.iter().flat_map(|previous| &previous.members);
                self.dropped += previous.filter(|old| plan.members.iter().all(|new| new.id != old.id)).count();
                self.plan = Some(plan);
            }
            _ => {}
        }
    }

    /// Follows changes until `holds` is true, and returns that time.
    pub async fn until(&mut self, limit: Duration, holds: impl Fn(&Self) -> bool) -> Instant {
        let began = Instant::now();
        let mut report_at = began + REPORT_EVERY;
        while !holds(self) {
            if Instant::now() >= report_at {
                println!("  still waiting after {:.0?}: {}", began.elapsed(), self.summary());
                report_at += REPORT_EVERY;
            }

            assert!(began.elapsed() < limit, "not within {limit:?}: {}", self.summary());
            self.pass(LOOK_EVERY).await;
        }

        Instant::now()
    }

    /// Follows changes for `span`.
    pub async fn pass(&mut self, span: Duration) {
        let end = tokio::time::Instant::now() + span;
        while tokio::time::timeout_at(end, self.take()).await.is_ok() {}
    }

    /// The number of members in the latest plan.
    pub fn members(&self) -> usize {
        self.plan.as_ref().map_or(0, |plan| plan.members.len())
    }

    pub fn summary(&self) -> String {
        let held = self.claims.values().filter(|claim| claim.state == ClaimState::Held).count();
        let copies: usize = self.claims.values().map(|claim| claim.replicas.len()).sum();
        let members = self.members();
        let Self { plans, changes, dropped, .. } = self;

        format!(
            "{members} members, {held} owners, {copies} replicas, {plans} plans, {changes} claim writes, \
             {dropped} evictions"
        )
    }

    /// The partition's claim, if the planned owner holds it.
    fn held_as_planned(&self, (partition, row): (usize, &Vec<NodeName>)) -> Option<&Claim> {
        let claim = self.claims.get(&partition)?;
        (claim.state == ClaimState::Held && row.first() == Some(&claim.owner.node)).then_some(claim)
    }

    fn rows(&self) -> impl Iterator<Item = (usize, &Vec<NodeName>)> {
        self.plan.iter().flat_map(|plan| plan.rows.iter().enumerate())
    }

    pub fn is_owned(&self) -> bool {
        self.plan.is_some() && self.rows().all(|row| self.held_as_planned(row).is_some())
    }

    pub fn is_settled(&self) -> bool {
        let all_copies = |(partition, row): (usize, &Vec<NodeName>)| {
            let claim = self.held_as_planned((partition, row));
            claim.is_some_and(|claim| {
                claim.replicas.len() == row.len() && claim.replicas.iter().all(|copy| row.contains(&copy.node))
            })
        };

        self.plan.is_some() && self.rows().all(all_copies)
    }

    pub fn is_owner(&self, node: &str) -> bool {
        self.claims.values().any(|claim| claim.owner.node.as_str() == node)
    }

    pub fn is_planned(&self, node: &str) -> bool {
        self.plan.iter().flat_map(|plan| &plan.members).any(|member| member.id.node.as_str() == node)
    }
}
