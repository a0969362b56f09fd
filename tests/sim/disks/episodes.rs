//! The episodes. Each begins and ends with a whole ring, and has one node whose disk or clock is bad. Besides random
//! steps, there are scripts for the orders that are dangerous and that chance would rarely find.

use std::collections::BTreeSet;
use std::time::Duration;

use nats_ring::testing::BusFaults;

use super::DiskRing;
use super::files::{Copies, DAMAGES, Damage};
use super::steps::Episode;
use crate::workers::faults::unreliable_network;
use crate::workers::{CHECKPOINT_INTERVAL, KEYS, LEASE, Verdict};

const HOUR_MS: i64 = 3_600_000;
const CLOCK_ERRORS_MS: [i64; 8] = [700, 8_000, 90_000, HOUR_MS, HOUR_MS, HOUR_MS, 30 * HOUR_MS, 9_000 * HOUR_MS];

/// The kinds of faults that are switched on. Nodes stop and return in any case.
#[derive(Clone, Copy)]
pub(super) struct Faults {
    disks: bool,
    clocks: bool,
}

impl Faults {
    pub(super) fn selected() -> Self {
        let without = std::env::var("SIM_DISK_WITHOUT").unwrap_or_default();

        Self { disks: !without.contains("disks"), clocks: !without.contains("clocks") }
    }
}

#[derive(Debug, Clone, Copy)]
enum Script {
    RandomSteps,
    LastReplica,
    OldCopy,
    NewReplica,
    EvictedReturns,
    WrongClock,
    CrashAfterJoin,
    CrashDuringSync,
    CrashAfterTakeover,
}

const SCRIPTS: [Script; 15] = [
    Script::RandomSteps,
    Script::RandomSteps,
    Script::RandomSteps,
    Script::RandomSteps,
    Script::LastReplica,
    Script::LastReplica,
    Script::OldCopy,
    Script::NewReplica,
    Script::EvictedReturns,
    Script::EvictedReturns,
    Script::WrongClock,
    Script::WrongClock,
    Script::CrashAfterJoin,
    Script::CrashDuringSync,
    Script::CrashAfterTakeover,
];

pub(super) async fn run(ring: &DiskRing, copies: &mut Copies, faults: Faults) -> Verdict {
    ring.names().iter().for_each(|name| copies.take(ring, name));
    ring.wait_up_to(LEASE).await;

    let script = ring.choose(&SCRIPTS).unwrap();
    let network = if ring.rng.hits(0.3) { unreliable_network(ring) } else { BusFaults::default() };
    let bad = if ring.rng.hits(0.5) { any_owner(ring) } else { None };
    let bad = bad.or_else(|| ring.choose(&ring.names())).unwrap();

    let BusFaults { delay, loss, duplicate, .. } = network;
    ring.workload.note(format!("EPISODE {script:?}: {bad} is bad, and the sets are {:?}", ring.sets()));
    ring.workload.note(format!("the network has a delay of {delay:?}, loses {loss} and repeats {duplicate}"));
    ring.ring.set_bus_faults(network);

    let mut episode = Episode {
        ring,
        copies,
        bad,
        has_disk_faults: faults.disks && !matches!(script, Script::WrongClock),
        is_spoiled: false,
        stopped: BTreeSet::new(),
        isolated: BTreeSet::new(),
    };

    match script {
        Script::RandomSteps => episode.random_steps().await?,
        Script::LastReplica => episode.last_replica().await?,
        Script::OldCopy => episode.old_copy().await,
        Script::NewReplica => episode.new_replica().await?,
        Script::EvictedReturns => episode.evicted_returns().await?,
        Script::WrongClock => episode.wrong_clock(faults).await?,
        Script::CrashAfterJoin => episode.crash_after_join().await?,
        Script::CrashDuringSync => episode.crash_during_sync().await?,
        Script::CrashAfterTakeover => episode.crash_after_takeover().await?,
    }

    // The recovery from a script is itself disturbed now and then.
    if episode.is_spoiled && ring.rng.hits(0.3) {
        episode.take_steps(1 + ring.rng.up_to(4)).await?;
    }

    episode.finish().await
}

fn any_owner(ring: &DiskRing) -> Option<String> {
    let owner = ring.any_entrance()?.node.node_for(ring.choose(&KEYS)?)?;

    Some(owner.node.to_string())
}

impl Episode<'_> {
    async fn finish(&mut self) -> Verdict {
        self.return_all().await;
        self.ring.ring.set_bus_faults(BusFaults::default());

        self.ring.become_whole().await
    }

    fn spoil_in_any_way(&mut self) {
        self.spoil(self.ring.choose(&DAMAGES).unwrap());
    }

    async fn take_step(&mut self) -> Verdict {
        let ring = self.ring;
        let running = ring.choose(&ring.names());
        let stopped = ring.choose(&Vec::from_iter(self.stopped.clone()));
        let isolated = ring.choose(&Vec::from_iter(self.isolated.clone()));

        match (ring.rng.up_to(19), running, stopped, isolated) {
            (0 | 1, _, _, Some(name)) => self.reconnect(&name),
            (0..=6, _, Some(name), _) | (_, None, Some(name), _) => self.start(&name).await,
            (7 | 8, _, Some(name), _) => {
                self.start(&name).await;
                self.slow_down(&name);
                self.wait_briefly().await;
                self.crash(&name).await;
            }
            (9, ..) => _ = self.join().await,
            (10 | 11, ..) => self.end_all().await,
            (12, ..) if ring.rng.hits(0.5) => self.drain(&ring.names()).await?,
            (13 | 14, Some(name), ..) if !self.isolated.contains(&name) => self.isolate(&name),
            (_, name, ..) => self.stop(&name.unwrap()).await?,
        }

        Ok(())
    }

    async fn take_steps(&mut self, count: u64) -> Verdict {
        for _ in 0..count {
            self.take_step().await?;

            if self.stopped.contains(&self.bad) && self.ring.rng.hits(0.4) {
                self.spoil_in_any_way();
            }

            self.wait_any_time().await;

            if self.ring.rng.hits(0.5) {
                self.copy_bad_disk();
                self.wait_briefly().await;
            }
        }

        Ok(())
    }

    async fn random_steps(&mut self) -> Verdict {
        self.take_steps(3 + self.ring.rng.up_to(6)).await?;

        if !self.is_spoiled {
            self.stop_bad_node().await?;
            self.spoil_in_any_way();
        }

        Ok(())
    }

    async fn stop_bad_node(&mut self) -> Verdict {
        if self.stopped.contains(&self.bad) { Ok(()) } else { self.stop(&self.bad.clone()).await }
    }

    /// The sets shrink to the bad node, which then loses its disk.
    async fn last_replica(&mut self) -> Verdict {
        let is_gradual = self.ring.rng.hits(0.6);

        for name in self.good_nodes() {
            self.evict(&name).await?;

            if is_gradual {
                self.copy_bad_disk();
                self.wait_any_time().await;
            }
        }

        self.wait_for_eviction().await;
        self.stop_bad_node().await?;

        if self.ring.rng.hits(0.5) {
            self.spoil(Damage::LoseAll);
        } else {
            self.spoil_in_any_way();
        }

        self.wait_any_time().await;
        Ok(())
    }

    /// Stops or isolates a node.
    async fn evict(&mut self, name: &str) -> Verdict {
        if self.ring.rng.hits(0.75) {
            return self.stop(name).await;
        }

        self.isolate(name);
        Ok(())
    }

    /// All nodes crash. The bad one gets a copy that is under a second old, and returns first.
    async fn old_copy(&mut self) {
        self.copy_bad_disk();
        self.wait(Duration::from_millis(100), Duration::from_millis(950)).await;
        self.end_all().await;

        self.spoil(Damage::RollBackToLastCopy);
        self.wait_any_time().await;
        self.start(&self.bad.clone()).await;

        if self.ring.rng.hits(0.6) { self.wait_long().await } else { self.wait_any_time().await }
    }

    /// All nodes crash just after one has entered a set, possibly in the place of another.
    async fn new_replica(&mut self) -> Verdict {
        let good = self.good_nodes();
        self.stop(&good[0]).await?;
        self.wait_for_eviction().await;

        let joined = if self.ring.rng.hits(0.6) { self.join().await } else { None };
        if joined.is_none() {
            self.wait_any_time().await;
            self.start(&good[0]).await;
        }

        self.copy_bad_disk();
        self.wait_until_in_a_set(joined.as_ref().unwrap_or(&good[0])).await;

        // The new replica and the bad node may then be all that is left of a set.
        if self.ring.rng.hits(0.3) {
            self.drain(&good[1..2]).await?;
        }

        self.wait_briefly().await;
        self.end_all().await;
        self.spoil_in_any_way();

        Ok(())
    }

    /// The good nodes are evicted one by one. One returns and begins to sync, and then all others crash.
    async fn evicted_returns(&mut self) -> Verdict {
        let mut evicted = self.good_nodes();
        if self.ring.rng.hits(0.3) {
            evicted.pop();
        }

        for name in &evicted {
            self.evict(name).await?;
            self.copy_bad_disk();
            self.wait_for_eviction().await;
        }

        if self.ring.rng.hits(0.3) {
            self.wait_long().await;
        }

        let returning = if self.ring.rng.hits(0.6) { evicted.pop() } else { self.ring.choose(&evicted) }.unwrap();
        self.bring_back(&returning).await;
        self.slow_down(&returning);
        self.wait_briefly().await;

        let survives = self.ring.rng.hits(0.5);
        for name in self.ring.names().into_iter().filter(|name| !survives || *name != returning) {
            self.crash(&name).await;
        }

        self.spoil_in_any_way();
        Ok(())
    }

    /// The bad node reboots with a wrong clock. At most one other node stops before the ring is whole again, so that a
    /// replica of each partition keeps running.
    async fn wrong_clock(&mut self, faults: Faults) -> Verdict {
        let ring = self.ring;
        let other = self.good_nodes().remove(0);
        let sign = if ring.rng.hits(0.6) { 1 } else { -1 };
        let error_ms = sign * ring.choose(&CLOCK_ERRORS_MS).unwrap();

        self.stop_bad_node().await?;
        self.wait_any_time().await;

        if ring.rng.hits(0.3) {
            self.stop(&other).await?;
        }

        // A clock that is behind delays the deadlines by no more than the age of the files.
        if sign < 0 {
            self.wait(LEASE * 2, LEASE * 5).await;
        }

        self.reboot(if faults.clocks { error_ms } else { 0 });
        self.start(&self.bad.clone()).await;
        self.wait_any_time().await;

        if !self.stopped.contains(&other) && ring.rng.hits(0.4) {
            self.stop(&other).await?;
            self.wait_for_eviction().await;
        }

        self.finish().await?;
        self.stop_any_good_owner().await?;

        // Until the files of the last boot are replaced, a restart of all nodes would leave it to the wall clock.
        self.wait(CHECKPOINT_INTERVAL, CHECKPOINT_INTERVAL).await;
        Ok(())
    }

    /// Stops the owner of a key, so that another replica shows its deadlines.
    async fn stop_any_good_owner(&mut self) -> Verdict {
        match any_owner(self.ring).filter(|owner| *owner != self.bad) {
            Some(owner) => self.stop(&owner).await,
            None => Ok(()),
        }
    }
}
