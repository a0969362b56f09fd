//! The scripts that crash a node in response to an event, because the dangerous moment lasts only a few messages.

use std::collections::BTreeSet;
use std::time::Duration;

use nats_ring::Event;
use nats_ring::internals::coord::{ClaimState, Key, Record};
use nats_ring::types::{NodeId, PartitionId};

use super::files::Damage;
use super::steps::{Episode, POLL_INTERVAL};
use crate::workers::{LEASE, Verdict};

/// An event may never come, for example if the plan has no place for a node.
const TRIGGER_TIMEOUT: Duration = LEASE.saturating_mul(4);

impl Episode<'_> {
    /// The sets shrink to the bad node. A new node joins them, and both crash before its next checkpoint.
    pub(super) async fn crash_after_join(&mut self) -> Verdict {
        self.shrink_to_bad_node().await?;

        if let Some(name) = self.join().await {
            self.wait_until_joined(&name, &BTreeSet::new()).await;
        }

        self.end_all().await;
        self.spoil(Damage::LoseAll);

        Ok(())
    }

    /// The sets shrink to the bad node, which loses its disk while it sends a full sync to an eligible node.
    pub(super) async fn crash_during_sync(&mut self) -> Verdict {
        let eligible = self.shrink_to_bad_node().await?;
        let mut events = self.ring.ring.node(&self.bad).events();

        // After a reboot, a node cannot catch up from the owner's log.
        self.restart_machine(&eligible);
        self.start(&eligible).await;
        self.slow_down(&eligible);

        let has_started =
            async { while events.recv().await.is_ok_and(|event| !matches!(*event, Event::CopyStarted { .. })) {} };

        let _ = tokio::time::timeout(TRIGGER_TIMEOUT, has_started).await;
        self.wait(Duration::ZERO, Duration::from_millis(400)).await;

        self.crash(&self.bad.clone()).await;
        self.spoil(Damage::LoseAll);

        Ok(())
    }

    /// The bad node returns with an old copy. The good node beside it crashes as soon as both are in a set.
    pub(super) async fn crash_after_takeover(&mut self) -> Verdict {
        let bad = self.bad.clone();
        let good = self.good_nodes();

        self.drain(&good[1..]).await?;
        self.copy_bad_disk();
        self.wait(Duration::from_millis(300), Duration::from_millis(950)).await;

        self.drain(std::slice::from_ref(&bad)).await?;
        self.drain(&good[..1]).await?;
        self.spoil(Damage::RollBackToLastCopy);

        // The reboot keeps the old copy from catching up during the takeover.
        let earlier = self.members_named(&bad);
        self.restart_machine(&bad);
        self.start(&bad).await;
        self.slow_down(&bad);
        self.start(&good[0]).await;

        self.wait_until_joined(&bad, &earlier).await;
        self.crash(&good[0]).await;
        self.wait_for_eviction().await;

        Ok(())
    }

    /// Stops the good nodes one by one, and returns the last.
    async fn shrink_to_bad_node(&mut self) -> Result<String, String> {
        let mut good = self.good_nodes();

        for name in &good {
            self.stop(name).await?;
            self.wait_for_eviction().await;
        }

        Ok(good.pop().unwrap())
    }

    /// The incarnations of a node that are in the sets of held claims.
    fn members_named(&self, name: &str) -> BTreeSet<NodeId> {
        let set_of = |partition| match self.ring.record(Key::Own(PartitionId::new(partition))) {
            Some(Record::Own(claim)) if claim.state == ClaimState::Held => claim.replicas,
            _ => Vec::new(),
        };

        let members = (0..self.ring.workload.settings.partitions).flat_map(set_of);
        members.filter(|id| id.node.as_str() == name).collect()
    }

    async fn wait_until_joined(&self, name: &str, earlier: &BTreeSet<NodeId>) {
        let deadline = self.ring.ring.elapsed() + TRIGGER_TIMEOUT;

        while self.ring.ring.elapsed() < deadline && self.members_named(name).is_subset(earlier) {
            self.wait(POLL_INTERVAL, POLL_INTERVAL).await;
        }
    }
}
