//! Whole-ring restarts in simulated time with real files, with the store and data directories either intact, lost or
//! rolled back. The ring must recover the entries in the newest files, never resurrect a deleted entry, and never reuse
//! a version.
//!
//! Set `WARM_SEEDS=500` to run more seeds than the default 60.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits, Version};
use nats_ring::coord::{Key, OnLoss, Record, Revision, RingConfig, Store};
use nats_ring::node::RejoinSettings;
use nats_ring::rpc::Bus;
use nats_ring::testing::TestRing;
use nats_ring::types::Consistency;
use nats_ring::{Bytes, NodeName};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 40;
const THREE: [&str; 3] = ["a", "b", "c"];

/// How nodes are stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Drained,
    Killed,
}

struct Site {
    ring: TestRing,
    folder: tempfile::TempDir,
    ending: Ending,
    /// Expected value of each key; `None` if the key was deleted.
    values: BTreeMap<Bytes, Option<Bytes>>,
    versions: BTreeMap<Bytes, Version>,
    rounds: usize,
}

impl Site {
    async fn new(seed: u64, ending: Ending, names: &[&str]) -> Self {
        // Prefer tmpfs, because files are synced every simulated second.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let returning = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
        let every = (ending == Ending::Killed).then_some(SECOND * 20);
        let ring = TestRing::builder().partitions(8).seed(seed).rejoin_settings(returning).keep_every(every).build();
        let mut site = Self { ring, folder, ending, values: BTreeMap::new(), versions: BTreeMap::new(), rounds: 0 };
        site.start(names).await;
        site.change().await;
        site
    }

    async fn start(&self, names: &[&str]) {
        for name in names {
            let config =
                CacheConfig { memory_bytes: 16 << 20, max_value_bytes: 1024, node: NodeName::new(*name).unwrap() };
            let service = CacheService::new_in(config, self.ring.clock(), self.ring.process(), self.ring.fork_rng());
            self.ring.add_node(*name, Arc::new(service)).await;
        }
    }

    async fn end(&self, names: &[&str]) {
        let end = async |name: &&str| match self.ending {
            Ending::Drained => self.ring.leave(name).await.unwrap(),
            Ending::Killed => self.ring.crash(name).await,
        };
        join_all(names.iter().map(end)).await;
    }

    fn cache(&self) -> CacheClient {
        CacheClient::new(self.ring.caller(), Limits { max_value_bytes: 1024 })
    }

    /// Deletes every other key and writes the rest. The two halves swap on each call.
    async fn change(&mut self) {
        self.ring.settled().await;
        self.rounds += 1;
        for number in 0..KEYS {
            let key = Bytes::from(format!("key-{number}"));
            let value = (number + self.rounds).is_multiple_of(2).then(|| Bytes::from(self.rounds.to_string()));
            let version = match value.clone() {
                Some(value) => self.cache().set(key.clone(), value, None).await.unwrap().version,
                None => self.cache().delete(key.clone()).await.unwrap().version,
            };
            assert!(self.versions.insert(key.clone(), version) < Some(version), "{key:?} is at {version} again");
            self.values.insert(key, value);
        }
        self.ring.advance(SECOND * 2).await;
    }

    async fn assert_holds_all(&self) {
        self.ring.settled().await;
        for (key, value) in &self.values {
            assert_eq!(&self.cache().get(key.clone()).await.unwrap().found.map(|found| found.value), value, "{key:?}");
        }
    }

    async fn assert_holds_nothing(mut self) {
        self.values.values_mut().for_each(|value| *value = None);
        self.assert_holds_all().await;
    }

    async fn configure(&self, after: Revision, change: impl FnOnce(&mut RingConfig)) -> Revision {
        let mut config = RingConfig::default();
        change(&mut config);
        let written =
            self.ring.store().cas(&Key::Config.text(), after, Record::Config(Ok(config)).encode(), SECOND).await;
        self.ring.advance(SECOND).await;
        written.unwrap()
    }

    /// Returns the files whose name contains `part`.
    fn files(&self, part: &str) -> Vec<PathBuf> {
        let all = std::fs::read_dir(self.folder.path()).unwrap().map(|file| file.unwrap());
        all.filter(|file| file.file_name().to_str().unwrap().contains(part)).map(|file| file.path()).collect()
    }
}

/// Runs two random restarts. In each, one node may stop early and miss changes, then the rest stop. The nodes restart
/// in random order, possibly after new nodes have joined.
async fn restart_as_drawn(seed: u64) {
    let ending = if seed.is_multiple_of(2) { Ending::Drained } else { Ending::Killed };
    let mut names = ["a", "b", "c", "d", "e"][..3 + seed as usize % 3].to_vec();
    let mut site = Site::new(seed, ending, &names).await;
    // Keep rollbacks from predating the first claims, which would let new nodes start every partition empty. This is a
    // known limit; see docs/internals/replication.md.
    site.ring.advance(SECOND * 30).await;
    let chance = site.ring.fork_rng();
    let draw = |below: usize| chance.number() as usize % below;
    for newcomers in [["v", "w"], ["x", "y"]] {
        let (early, store, newcomers) = (draw(2), draw(3), &newcomers[..draw(3)]);
        println!("seed {seed}: {names:?} {ending:?}, {early} early, store {store}, newcomers {newcomers:?}");
        site.end(&names[..early]).await;
        site.change().await;
        site.end(&names[early..]).await;
        match store {
            0 => site.ring.recreate_store(),
            1 => site.ring.roll_back(1 + draw(150)),
            _ => {}
        }
        names.sort_by_cached_key(|_| chance.number());
        names.splice(..0, newcomers.iter().copied());
        for name in &names {
            site.start(&[name]).await;
            site.ring.advance(Duration::from_millis(draw(2500) as u64)).await;
        }
        site.assert_holds_all().await;
        site.change().await;
    }
}

#[test]
fn a_restart_recovers_the_newest_files_for_any_store_state_and_start_order() {
    let fails = |seed: &u64| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| runtime.block_on(restart_as_drawn(*seed)))).is_err()
    };
    let seeds = std::env::var("WARM_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    assert_eq!((0..seeds).filter(fails).collect::<Vec<_>>(), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn four_of_five_directories_recover_every_entry_after_metadata_loss() {
    let site = Site::new(1, Ending::Killed, &["a", "b", "c", "d", "e"]).await;
    site.end(&["a", "b", "c", "d", "e"]).await;
    site.ring.recreate_store();
    site.start(&["a", "b", "c", "d"]).await;
    site.assert_holds_all().await;
}

/// Stops all nodes, `a` first, so that `a` misses a round of changes.
async fn with_one_ended_early(mut site: Site) -> Site {
    site.end(&["a"]).await;
    site.change().await;
    site.end(&["b", "c"]).await;
    site
}

#[tokio::test(start_paused = true)]
async fn stale_files_of_a_node_that_stopped_early_restore_nothing() {
    for ending in [Ending::Drained, Ending::Killed] {
        let site = with_one_ended_early(Site::new(1, ending, &THREE).await).await;
        site.start(&["a"]).await;
        site.assert_holds_nothing().await;
    }
}

#[tokio::test(start_paused = true)]
async fn on_loss_wait_survives_metadata_loss_and_makes_a_lone_node_wait() {
    let site = Site::new(1, Ending::Killed, &THREE).await;
    site.configure(Revision::NONE, |config| config.on_loss = OnLoss::Wait).await;
    let site = with_one_ended_early(site).await;
    site.ring.recreate_store();
    site.start(&["a"]).await;
    site.ring.advance(SECOND * 100).await;
    site.start(&["b", "c"]).await;
    site.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_backup_or_truncated_log_waits_for_peers_and_restores_nothing_alone() {
    for (restored, is_alone) in [(".a.", false), (".a.", true), (".a.1.log", false), (".a.1.log", true)] {
        let mut site = Site::new(1, Ending::Killed, &THREE).await;
        let backup: Vec<_> =
            site.files(restored).into_iter().map(|file| (std::fs::read(&file).unwrap(), file)).collect();
        site.change().await;
        site.ring.advance(SECOND * if restored == ".a." && is_alone { 30 } else { 3 }).await;
        site.end(&THREE).await;
        site.files(restored).into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
        backup.into_iter().for_each(|(bytes, file)| std::fs::write(file, bytes).unwrap());
        site.start(&["a"]).await;
        if is_alone {
            site.assert_holds_nothing().await;
            continue;
        }
        site.ring.advance(SECOND * 20).await;
        site.start(&["b", "c"]).await;
        site.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_checkpoint_raises_an_alert_and_retains_its_logs() {
    let mut site = Site::new(1, Ending::Killed, &["a"]).await;
    site.ring.node("a").monitor_by(|_| Default::default());
    site.ring.advance(SECOND * 25).await;
    site.change().await;
    // Simulate a disk with space for the write-ahead log but not for a checkpoint.
    let (base, aside) = (site.files(".base").remove(0), site.folder.path().join("aside"));
    std::fs::rename(&base, &aside).and_then(|()| std::fs::create_dir(&base)).unwrap();
    site.ring.advance(SECOND * 25).await;
    let alert = site.ring.node("a").health().alerts.remove(0);
    assert!(alert.name == "keep-failing" && alert.is_active(), "{alert:?}");
    site.end(&["a"]).await;
    std::fs::remove_dir(&base).and_then(|()| std::fs::rename(&aside, &base)).unwrap();
    site.start(&["a"]).await;
    site.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_data_directory_is_rewritten() {
    let site = Site::new(1, Ending::Killed, &["a"]).await;
    std::fs::remove_dir_all(site.folder.path()).unwrap();
    site.ring.advance(SECOND * 25).await;
    site.end(&["a"]).await;
    site.start(&["a"]).await;
    site.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn the_latest_config_survives_a_store_rollback() {
    let site = Site::new(1, Ending::Drained, &THREE).await;
    let first = site.configure(Revision::NONE, |config| config.paused = true).await;
    site.ring.advance(SECOND * 20).await;
    site.configure(first, |config| config.consistency = Consistency::Quorum).await;
    let wanted = site.ring.store().value("config");
    site.ring.roll_back(40);
    assert_ne!(site.ring.store().value("config"), wanted);
    site.assert_holds_all().await;
    assert_eq!(site.ring.store().value("config"), wanted);
}

#[tokio::test(start_paused = true)]
async fn the_ring_does_not_wait_for_a_node_that_drains_during_metadata_loss() {
    let site = Site::new(1, Ending::Drained, &THREE).await;
    site.ring.recreate_store();
    site.end(&["c"]).await;
    site.ring.settles_within(SECOND * 5).await.unwrap();
    site.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_creates_no_ring_while_existing_nodes_are_frozen() {
    let site = Site::new(1, Ending::Drained, &THREE).await;
    THREE.iter().for_each(|name| site.ring.pause(name));
    site.ring.recreate_store();
    let wake = async {
        site.ring.advance(SECOND * 30).await;
        assert_eq!(site.ring.store().value("meta"), None);
        THREE.iter().for_each(|name| site.ring.resume(name));
    };
    tokio::join!(site.start(&["new"]), wake);
    site.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_subscriber_is_not_mistaken_for_a_frozen_node() {
    let site = Site::new(1, Ending::Drained, &["a"]).await;
    site.end(&["a"]).await;
    site.ring.recreate_store();
    let (bus, began) = (site.ring.bus(), site.ring.elapsed());
    let _listener = bus.subscribe(">", None, 64).await.unwrap();
    site.start(&["new"]).await;
    assert!(site.ring.elapsed() - began < SECOND * 2);
}

#[tokio::test(start_paused = true)]
async fn an_aborted_start_after_metadata_loss_loses_no_entries() {
    let site = Site::new(1, Ending::Drained, &THREE).await;
    for name in THREE {
        site.end(&[name]).await;
    }
    site.ring.recreate_store();
    site.start(&["c"]).await;
    site.ring.advance(SECOND).await;
    site.end(&["c"]).await;
    site.start(&["a", "b"]).await;
    site.ring.advance(SECOND * 9).await;
    site.start(&["c"]).await;
    site.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_stopped_during_a_nats_outage_persists_its_replicas() {
    let site = Site::new(1, Ending::Drained, &["a"]).await;
    site.ring.cut("a");
    site.ring.leave("a").await.unwrap_err();
    site.start(&["a"]).await;
    site.assert_holds_all().await;
}
