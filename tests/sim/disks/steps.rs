//! The steps of an episode. Unlike the faults of the other simulations, each lasts until a later step ends it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::try_join_all;
use nats_ring::testing::{Link, LinkShape};

use super::files::{self, Copies, Damage};
use super::workload::Boot;
use super::{DiskRing, NODES_MAX};
use crate::workers::{LEASE, Storage, Verdict};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct Episode<'a> {
    pub(super) ring: &'a DiskRing,
    pub(super) copies: &'a mut Copies,
    /// The only node whose disk or clock may fail.
    pub(super) bad: String,
    pub(super) has_disk_faults: bool,
    pub(super) is_spoiled: bool,
    pub(super) stopped: BTreeSet<String>,
    /// The nodes that are frozen or cut off.
    pub(super) isolated: BTreeSet<String>,
}

impl Episode<'_> {
    pub(super) fn note(&self, event: String) {
        self.ring.workload.note(event);
    }

    /// The running nodes other than the bad one, in a random order.
    pub(super) fn good_nodes(&self) -> Vec<String> {
        self.shuffled(self.ring.names().into_iter().filter(|name| *name != self.bad))
    }

    pub(super) fn shuffled(&self, names: impl IntoIterator<Item = String>) -> Vec<String> {
        let mut names = Vec::from_iter(names);
        names.sort_by_cached_key(|_| self.ring.rng.number());

        names
    }

    pub(super) async fn wait(&self, min: Duration, max: Duration) {
        let duration = min + Duration::from_millis(self.ring.rng.up_to((max - min).as_millis() as u64));

        if !self.isolated.is_empty() {
            self.ring.workload.records().isolated_for += duration;
        }

        self.ring.ring.advance(duration).await;
    }

    /// Too short for an eviction.
    pub(super) async fn wait_briefly(&self) {
        let max_ms = self.ring.choose(&[5, 50, 300, 900]).unwrap();
        self.wait(Duration::ZERO, Duration::from_millis(max_ms)).await;
    }

    pub(super) async fn wait_for_eviction(&self) {
        self.wait(LEASE * 3 / 2, LEASE * 5 / 2).await;
    }

    /// Beyond the 11 leases after which a set ends, and often beyond the time for which a node's place is kept.
    pub(super) async fn wait_long(&self) {
        self.wait(LEASE * 9, LEASE * 18).await;
    }

    pub(super) async fn wait_any_time(&self) {
        match self.ring.rng.up_to(19) {
            0 => self.wait_long().await,
            1..=5 => self.wait_for_eviction().await,
            6..=9 => self.wait(Duration::ZERO, LEASE * 3 / 2).await,
            _ => self.wait_briefly().await,
        }
    }

    /// Gives up after a few leases, because the plan may have no place for the node.
    pub(super) async fn wait_until_in_a_set(&self, name: &str) {
        let deadline = self.ring.ring.elapsed() + LEASE * 3;

        while self.ring.ring.elapsed() < deadline && !self.ring.sets().iter().any(|set| set.contains(name)) {
            self.wait(POLL_INTERVAL, POLL_INTERVAL).await;
        }
    }

    pub(super) async fn crash(&mut self, name: &str) {
        self.note(format!("{name} crashes"));
        self.ring.crash(name).await;

        self.isolated.remove(name);
        self.stopped.insert(name.to_owned());
    }

    /// Without a synced log, a power failure is a fault of the disk, so the good nodes only crash.
    pub(super) async fn cut_power(&mut self, name: &str) {
        self.crash(name).await;

        let is_bad = name == self.bad;
        if self.ring.storage != Storage::SyncedLog && !(is_bad && self.has_disk_faults) {
            return;
        }

        self.note(format!("{name} has lost power"));
        self.restart_machine(name);

        // A spoiled lock file does not tell how far the log was synced.
        if !(is_bad && self.is_spoiled) {
            files::lose_unsynced_data(self.ring, name);
        }
    }

    /// Gives a stopped node's machine a new boot, with the same wall clock.
    pub(super) fn restart_machine(&self, name: &str) {
        self.note(format!("the machine of {name} restarts"));
        self.ring.workload.records().boots.entry(name.to_owned()).or_default().at = self.ring.ring.elapsed();
    }

    /// Crashes all nodes, or cuts their power.
    pub(super) async fn end_all(&mut self) {
        let is_power_failure = self.ring.rng.hits(0.4);

        for name in self.ring.names() {
            if is_power_failure { self.cut_power(&name).await } else { self.crash(&name).await }
        }
    }

    pub(super) async fn drain(&mut self, names: &[String]) -> Verdict {
        names.iter().for_each(|name| self.reconnect(name));
        self.note(format!("{} drains", names.join(" and ")));

        let began = self.ring.ring.elapsed();
        try_join_all(names.iter().map(|name| self.ring.drain(name))).await?;

        if !self.isolated.is_empty() {
            self.ring.workload.records().isolated_for += self.ring.ring.elapsed() - began;
        }

        self.stopped.extend(names.iter().cloned());
        Ok(())
    }

    /// Ends a node in any way.
    pub(super) async fn stop(&mut self, name: &str) -> Verdict {
        match self.ring.rng.up_to(9) {
            0 | 1 => self.drain(&[name.to_owned()]).await?,
            2 => self.cut_power(name).await,
            3 => {
                self.note(format!("{name} begins to drain"));
                self.ring.ring.node(name).drain();
                self.wait(Duration::ZERO, Duration::from_millis(60)).await;
                self.crash(name).await;
            }
            _ => self.crash(name).await,
        }

        Ok(())
    }

    pub(super) async fn start(&mut self, name: &str) {
        self.note(format!("{name} returns"));
        self.stopped.remove(name);
        self.ring.start(name).await;
    }

    /// Returns the new node's name, or `None` if the ring has enough nodes.
    pub(super) async fn join(&self) -> Option<String> {
        if self.ring.names().len() + self.stopped.len() >= NODES_MAX {
            return None;
        }

        let name = self.ring.join().await;
        self.note(format!("{name} has joined"));

        Some(name)
    }

    /// Makes a full sync or a recovery take long enough for a crash to interrupt it.
    pub(super) fn slow_down(&self, name: &str) {
        let latency = Duration::from_millis(5 + self.ring.rng.up_to(60));
        let shape = LinkShape::default().latency(latency);

        self.note(format!("{name} has a latency of {latency:?}"));
        self.ring.ring.set_link_shape(name, shape, shape);
    }

    pub(super) fn isolate(&mut self, name: &str) {
        self.isolated.insert(name.to_owned());

        match self.ring.choose(&[None, None, Some(Link::Down), Some(Link::Silent), Some(Link::Mute)]).unwrap() {
            Some(link) => {
                self.note(format!("the link of {name} is {link:?}"));
                self.ring.ring.set_link(name, link);
            }
            None => {
                self.note(format!("{name} freezes"));
                self.ring.ring.pause(name);
            }
        }
    }

    pub(super) fn reconnect(&mut self, name: &str) {
        if self.isolated.remove(name) {
            self.note(format!("{name} resumes"));
            self.ring.ring.resume(name);
            self.ring.ring.heal(name);
        }
    }

    pub(super) fn copy_bad_disk(&mut self) {
        self.copies.take(self.ring, &self.bad);
    }

    /// The bad node must be stopped.
    pub(super) fn spoil(&mut self, damage: Damage) {
        if !self.has_disk_faults {
            return;
        }

        let details = files::spoil(self.ring, &self.bad, damage, self.copies);
        self.note(format!("DISK of {}: {damage:?}: {details}", self.bad));
        self.is_spoiled = true;
    }

    /// The bad node must be stopped.
    pub(super) fn reboot(&mut self, clock_error_ms: i64) {
        self.note(format!("CLOCK of {}: off by {clock_error_ms} ms after a reboot", self.bad));

        let boot = Boot { at: self.ring.ring.elapsed(), clock_error_ms };
        self.ring.workload.records().boots.insert(self.bad.clone(), boot);

        // A later rollback to these would be a wrong clock while possibly no replica keeps running.
        self.copies.forget(&self.bad);
    }

    pub(super) async fn bring_back(&mut self, name: &str) {
        if self.stopped.contains(name) { self.start(name).await } else { self.reconnect(name) }
    }

    /// Brings all nodes back, in any order and with any gaps.
    pub(super) async fn return_all(&mut self) {
        for name in self.shuffled(self.stopped.union(&self.isolated).cloned()) {
            self.bring_back(&name).await;

            if !self.stopped.is_empty() || !self.isolated.is_empty() {
                self.wait_any_time().await;
            }
        }

        for name in &self.ring.names() {
            self.ring.ring.set_link_shape(name, LinkShape::default(), LinkShape::default());
        }
    }
}
