//! Whole-ring restarts in simulated time with real files, with the store and data directories either intact, lost or
//! rolled back. The ring must recover the entries in the newest files, never resurrect a deleted entry, and never reuse
//! a version.
//!
//! Set `WARM_SEEDS=500` to run more seeds, and `WARM_FIRST_SEED` to start at another than 0.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nats_ring::cache::{CacheClient, CacheConfig, CacheService, Limits, Version};
use nats_ring::internals::coord::{Key, MemberState, Record, Revision, RingConfig, Store};
use nats_ring::internals::rpc::Bus;
use nats_ring::node::RejoinSettings;
use nats_ring::testing::TestRing;
use nats_ring::types::Consistency;
use nats_ring::types::OnLoss;
use nats_ring::{Bytes, NodeName};

const SECOND: Duration = Duration::from_secs(1);
const KEYS: usize = 40;
const THREE: [&str; 3] = ["a", "b", "c"];
const ORDERS: [&str; 6] = ["abc", "acb", "bac", "bca", "cab", "cba"];

/// How nodes are stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Drained,
    Killed,
}

struct Fixture {
    ring: TestRing,
    folder: tempfile::TempDir,
    ending: Ending,
    /// Expected value of each key; `None` if the key was deleted.
    values: BTreeMap<Bytes, Option<Bytes>>,
    versions: BTreeMap<Bytes, Version>,
    rounds: usize,
}

impl Fixture {
    async fn new(seed: u64, ending: Ending, names: &[&str]) -> Self {
        // Prefer tmpfs, because files are synced every simulated second.
        let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let returning = RejoinSettings { keep: Some(folder.path().to_owned()), ..RejoinSettings::default() };
        let every = (ending == Ending::Killed).then_some(SECOND * 20);
        let ring = TestRing::builder().partitions(8).seed(seed).rejoin_settings(returning).keep_every(every).build();
        let mut fixture = Self { ring, folder, ending, values: BTreeMap::new(), versions: BTreeMap::new(), rounds: 0 };

        fixture.start(names).await;
        fixture.change().await;
        fixture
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

    /// The path and content of each file of node `a`.
    fn read_files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        self.files(".a.").into_iter().map(|file| (file.clone(), std::fs::read(file).unwrap())).collect()
    }

    /// Replaces everything that node `a` has saved.
    fn replace_files(&self, files: Vec<(PathBuf, Vec<u8>)>) {
        for path in self.files(".a.") {
            std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path)).unwrap();
        }

        files.into_iter().for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
    }

    /// Removes the files whose name contains `part`.
    fn remove_files(&self, part: &str) {
        let files = self.files(part);
        assert!(!files.is_empty(), "no file's name contains {part}");

        files.iter().for_each(|file| std::fs::remove_file(file).unwrap());
    }

    /// Restarts node `a`, and returns the files that it had in between.
    async fn restart_with_backup(&self) -> Vec<(PathBuf, Vec<u8>)> {
        self.end(&["a"]).await;
        let backup = self.read_files();
        self.start(&["a"]).await;
        self.ring.settled().await;

        backup
    }

    /// Starts the nodes whose names are the letters of `order`.
    async fn start_in_order(&self, order: &str, gap: Duration) {
        for index in 0..order.len() {
            self.start(&[&order[index..=index]]).await;
            self.ring.advance(gap).await;
        }
    }

    fn served_according_to(&self, name: &str) -> usize {
        let status = self.ring.node(name).status();
        status.partitions.iter().filter(|partition| status.is_served(partition)).count()
    }

    /// Returns the files whose name contains `part`.
    fn files(&self, part: &str) -> Vec<PathBuf> {
        let all = std::fs::read_dir(self.folder.path()).unwrap().map(|file| file.unwrap());
        all.filter(|file| file.file_name().to_str().unwrap().contains(part)).map(|file| file.path()).collect()
    }
}

/// Runs two random restarts. In each, one node may stop early and miss changes, then the rest stop. The nodes restart
/// in random order, possibly after new nodes have joined. In a ring of low `age`, a rollback can predate the first
/// claims, so that the new nodes start every partition empty.
async fn restart_as_drawn(seed: u64, age: Duration) {
    let ending = if seed.is_multiple_of(2) { Ending::Drained } else { Ending::Killed };
    let mut names = ["a", "b", "c", "d", "e"][..3 + seed as usize % 3].to_vec();
    let mut fixture = Fixture::new(seed, ending, &names).await;

    fixture.ring.advance(age).await;
    let chance = fixture.ring.fork_rng();
    let draw = |below: usize| chance.number() as usize % below;

    for newcomers in [["v", "w"], ["x", "y"]] {
        let early = draw(2);
        let store = draw(3);
        let newcomers = &newcomers[..draw(3)];

        println!("seed {seed}: {names:?} {ending:?}, {early} early, store {store}, newcomers {newcomers:?}");
        fixture.end(&names[..early]).await;
        fixture.change().await;
        fixture.end(&names[early..]).await;

        match store {
            0 => fixture.ring.recreate_store(),
            1 => fixture.ring.roll_back(1 + draw(150)),
            _ => {}
        }

        names.sort_by_cached_key(|_| chance.number());
        names.splice(..0, newcomers.iter().copied());

        for name in &names {
            fixture.start(&[name]).await;
            fixture.ring.advance(Duration::from_millis(draw(2500) as u64)).await;
        }

        fixture.assert_holds_all().await;
        fixture.change().await;
    }
}

/// The seeds that fail among the default or requested ones, and `regression`.
fn failing_seeds(age: Duration, default_count: u64, regression: u64) -> Vec<u64> {
    let fails = |seed: &u64| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        let run = || runtime.block_on(restart_as_drawn(*seed, age));
        std::panic::catch_unwind(std::panic::AssertUnwindSafe(run)).is_err()
    };

    let number = |name| std::env::var(name).ok().map(|number| number.parse::<u64>().unwrap());
    let first = number("WARM_FIRST_SEED").unwrap_or(0);
    (first..first + number("WARM_SEEDS").unwrap_or(default_count)).chain([regression]).filter(fails).collect()
}

#[test]
fn a_restart_recovers_the_newest_files_for_any_store_state_and_start_order() {
    // Seed 951 rolls the store back to a short-lived ring that the saved ring had replaced.
    assert_eq!(failing_seeds(SECOND * 30, 60, 951), [0; 0]);
}

#[test]
fn a_restart_recovers_the_newest_files_if_the_store_predates_the_first_claims() {
    assert_eq!(failing_seeds(Duration::ZERO, 15, 19), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn four_of_five_directories_recover_every_entry_after_metadata_loss() {
    let fixture = Fixture::new(1, Ending::Killed, &["a", "b", "c", "d", "e"]).await;
    fixture.end(&["a", "b", "c", "d", "e"]).await;
    fixture.ring.recreate_store();
    fixture.start(&["a", "b", "c", "d"]).await;
    fixture.assert_holds_all().await;
}

/// Stops all nodes, `a` first, so that `a` misses a round of changes.
async fn with_one_ended_early(mut fixture: Fixture) -> Fixture {
    fixture.end(&["a"]).await;
    fixture.change().await;
    fixture.end(&["b", "c"]).await;

    fixture
}

#[tokio::test(start_paused = true)]
async fn stale_files_of_a_node_that_stopped_early_restore_nothing() {
    for ending in [Ending::Drained, Ending::Killed] {
        let fixture = with_one_ended_early(Fixture::new(1, ending, &THREE).await).await;
        fixture.start(&["a"]).await;
        fixture.assert_holds_nothing().await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_a_node_that_stopped_early_moves_its_files_aside() {
    let cases: [(_, &[&str], &[&str]); 4] = [
        (Ending::Killed, &THREE, &["a"]),
        (Ending::Killed, &THREE, &["a", "new"]),
        (Ending::Killed, &["a", "b"], &["a"]),
        (Ending::Drained, &["a", "b"], &["a"]),
    ];

    for (ending, before, after) in cases {
        println!("{ending:?}: {before:?}, then {after:?}");
        let mut fixture = Fixture::new(1, ending, before).await;
        fixture.end(&["a"]).await;
        fixture.change().await;
        fixture.end(&before[1..]).await;
        fixture.ring.recreate_store();
        fixture.start(after).await;
        fixture.ring.settled().await;
        fixture.ring.advance(SECOND).await;
        assert_eq!(fixture.files(".a.unused-").len(), 1);

        fixture.assert_holds_nothing().await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_the_node_that_stopped_last_recovers_alone() {
    for ending in [Ending::Drained, Ending::Killed] {
        let mut fixture = Fixture::new(1, ending, &["a", "b"]).await;
        fixture.end(&["a"]).await;
        fixture.change().await;
        fixture.end(&["b"]).await;
        fixture.ring.recreate_store();
        fixture.start(&["b"]).await;
        fixture.assert_holds_all().await;
    }
}

/// Drains `c`, `b` and `a`, with writes in between. The metadata is then lost, and the files of `a` are either lost too
/// or replaced by an old copy.
async fn without_the_last_files(on_loss: OnLoss, has_old_copy: bool) -> Fixture {
    let mut fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    fixture.configure(Revision::NONE, |config| config.on_loss = on_loss).await;

    let backup = if has_old_copy { fixture.restart_with_backup().await } else { Vec::new() };

    for name in ["c", "b"] {
        fixture.end(&[name]).await;
        fixture.change().await;
    }

    fixture.end(&["a"]).await;
    fixture.replace_files(backup);
    fixture.ring.recreate_store();

    fixture
}

async fn assert_nothing_is_restored_without_the_last_files(has_old_copy: bool) {
    for (order, gap) in ORDERS.into_iter().flat_map(|order| [(order, 0), (order, 5)]) {
        println!("{order}, {gap} s apart");
        let fixture = without_the_last_files(OnLoss::Accept, has_old_copy).await;
        fixture.start_in_order(order, SECOND * gap).await;
        fixture.ring.settled().await;
        fixture.ring.advance(SECOND).await;

        let moved_aside = THREE.map(|name| fixture.files(&format!(".{name}.unused-")).len());
        fixture.assert_holds_nothing().await;
        assert_eq!(moved_aside, [usize::from(has_old_copy), 1, 1]);
    }

    let fixture = without_the_last_files(OnLoss::Wait, has_old_copy).await;
    fixture.start_in_order("cba", SECOND * 5).await;
    fixture.ring.advance(SECOND * 100).await;
    assert_eq!(THREE.map(|name| fixture.served_according_to(name)), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_an_old_copy_of_the_last_nodes_files_restores_nothing() {
    assert_nothing_is_restored_without_the_last_files(true).await;
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_the_nodes_that_drained_earlier_do_not_stand_in_for_the_last() {
    assert_nothing_is_restored_without_the_last_files(false).await;
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_an_old_copy_gives_way_to_the_files_of_other_members() {
    for order in ORDERS {
        println!("{order}");
        let mut fixture = Fixture::new(1, Ending::Killed, &THREE).await;
        let backup = fixture.restart_with_backup().await;

        fixture.change().await;
        fixture.end(&THREE).await;
        fixture.replace_files(backup);
        fixture.ring.recreate_store();
        fixture.start_in_order(order, SECOND * 5).await;
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_an_old_copy_from_the_last_node_to_stop_waits_for_those_that_stopped_before() {
    for ending in [Ending::Drained, Ending::Killed] {
        let mut fixture = Fixture::new(1, ending, &THREE).await;
        for name in ["c", "b"] {
            fixture.end(&[name]).await;
            fixture.ring.settled().await;
        }

        fixture.ring.leave("a").await.unwrap();
        let backup = fixture.read_files();
        fixture.start(&THREE).await;
        fixture.change().await;

        for name in THREE {
            fixture.end(&[name]).await;
        }

        fixture.replace_files(backup);
        fixture.ring.recreate_store();
        fixture.start_in_order("abc", SECOND * 10).await;
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_a_forgotten_node_is_not_awaited() {
    let fixture = Fixture::new(1, Ending::Killed, &THREE).await;
    fixture.end(&["a"]).await;
    fixture.ring.settled().await;
    fixture.ring.advance(SECOND * 5).await;

    let store = fixture.ring.store();
    let key = Key::Member(NodeName::new("a").unwrap());
    let entry = store.get(&key.text()).await.unwrap().unwrap();
    let Ok(Record::Member(mut member)) = Record::decode(&key, &entry.value.unwrap()) else { panic!("not a member") };

    member.state = MemberState::Left;
    member.return_ms = 0;
    store.cas(&key.text(), entry.revision, Record::Member(member).encode(), SECOND).await.unwrap();
    fixture.ring.advance(SECOND * 2).await;
    fixture.end(&["b", "c"]).await;
    fixture.ring.recreate_store();
    fixture.start(&["b", "c"]).await;
    fixture.ring.settles_within(SECOND * 15).await.unwrap();
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_an_old_copy_is_detected_although_its_node_restarts_during_the_recovery() {
    let mut fixture = Fixture::new(1, Ending::Killed, &THREE).await;
    fixture.ending = Ending::Drained;

    let backup = fixture.restart_with_backup().await;
    fixture.change().await;

    for name in ["c", "b", "a"] {
        fixture.end(&[name]).await;
    }

    fixture.replace_files(backup);
    fixture.ring.recreate_store();
    fixture.start(&["a"]).await;
    fixture.ring.advance(SECOND * 6).await;
    fixture.ring.crash("a").await;
    fixture.start_in_order("abc", SECOND * 5).await;
    fixture.assert_holds_nothing().await;
}

#[tokio::test(start_paused = true)]
async fn after_metadata_loss_a_node_without_files_does_not_vouch_for_those_of_another() {
    let mut fixture = Fixture::new(1, Ending::Killed, &["a", "b"]).await;
    fixture.end(&["b"]).await;
    fixture.change().await;
    fixture.end(&["a"]).await;
    fixture.replace_files(Vec::new());
    fixture.ring.recreate_store();
    fixture.start(&["b", "a"]).await;
    fixture.assert_holds_nothing().await;
}

#[tokio::test(start_paused = true)]
async fn restored_claims_of_absent_nodes_do_not_count_as_served() {
    let fixture = drained_under_writes().await;
    fixture.ring.recreate_store();
    fixture.start(&["a"]).await;

    for _ in 0..20 {
        fixture.ring.advance(SECOND).await;
        assert_eq!(fixture.served_according_to("a"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn on_loss_wait_survives_metadata_loss_and_makes_a_lone_node_wait() {
    let fixture = Fixture::new(1, Ending::Killed, &THREE).await;
    fixture.configure(Revision::NONE, |config| config.on_loss = OnLoss::Wait).await;

    let fixture = with_one_ended_early(fixture).await;
    fixture.ring.recreate_store();
    fixture.start(&["a"]).await;
    fixture.ring.advance(SECOND * 100).await;
    fixture.start(&["b", "c"]).await;
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_restored_backup_or_truncated_log_waits_for_peers_and_restores_nothing_alone() {
    for (restored, is_alone) in [(".a.", false), (".a.", true), (".a.1.log", false), (".a.1.log", true)] {
        let mut fixture = Fixture::new(1, Ending::Killed, &THREE).await;
        let backup: Vec<_> =
            fixture.files(restored).into_iter().map(|file| (std::fs::read(&file).unwrap(), file)).collect();
        fixture.change().await;
        fixture.ring.advance(SECOND * 3).await;
        fixture.end(&THREE).await;
        fixture.files(restored).into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
        backup.into_iter().for_each(|(bytes, file)| std::fs::write(file, bytes).unwrap());
        fixture.start(&["a"]).await;

        if is_alone {
            fixture.assert_holds_nothing().await;
            continue;
        }

        fixture.ring.advance(SECOND * 20).await;
        fixture.start(&["b", "c"]).await;
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_is_not_taken_for_current_while_the_lease_is_unreadable() {
    let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    let backup = fixture.read_files();
    fixture.change().await;
    fixture.ring.advance(SECOND * 30).await;
    fixture.end(&["a"]).await;
    fixture.files(".a.").into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
    backup.into_iter().for_each(|(file, bytes)| std::fs::write(file, bytes).unwrap());
    fixture.start(&["a"]).await;
    fixture.ring.cut("a");
    fixture.ring.advance(SECOND * 20).await;
    fixture.ring.heal("a");
    fixture.ring.settled().await;
    assert_eq!(fixture.files(".unused-").len(), 1);

    fixture.assert_holds_nothing().await;
}

#[tokio::test(start_paused = true)]
async fn complete_files_are_used_without_the_node_that_stopped_last_and_others_are_not() {
    let mut fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    fixture.end(&["a"]).await;
    fixture.change().await;
    fixture.end(&["b"]).await;
    fixture.end(&["c"]).await;
    fixture.start(&["a"]).await;
    assert!(fixture.ring.settles_within(SECOND * 10).await.is_err(), "a lacks writes");

    fixture.start(&["b"]).await;
    fixture.ring.settles_within(SECOND * 10).await.unwrap();
    fixture.assert_holds_all().await;
    fixture.ring.advance(SECOND * 40).await;
    fixture.start(&["c"]).await;
    fixture.assert_holds_all().await;
    fixture.ring.advance(SECOND).await;
    assert_eq!(fixture.files(".unused-"), [] as [PathBuf; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_node_that_stopped_last_waits_for_the_others_if_it_has_lost_files() {
    for lost in [".c.", ".c.3."] {
        let fixture = Fixture::new(1, Ending::Drained, &THREE).await;
        for name in THREE {
            fixture.end(&[name]).await;
        }

        assert!(!fixture.files(lost).is_empty());
        fixture.files(lost).into_iter().for_each(|file| std::fs::remove_file(file).unwrap());
        fixture.start(&["c"]).await;
        fixture.ring.advance(SECOND * 20).await;
        fixture.start(&["a", "b"]).await;
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_damaged_snapshot_on_every_node_costs_neither_entries_nor_a_wait() {
    for (damaged, head_start) in (0..8).zip([0, 20].into_iter().cycle()) {
        let fixture = Fixture::new(1, Ending::Killed, &THREE).await;
        fixture.ring.advance(SECOND * 45).await;
        fixture.end(&THREE).await;

        for (name, partition) in THREE.into_iter().zip(damaged..) {
            std::fs::write(fixture.files(&format!(".{name}.{}.base", partition % 8)).remove(0), "").unwrap();
        }

        fixture.start(&["a"]).await;
        fixture.ring.advance(SECOND * head_start).await;
        fixture.start(&["b", "c"]).await;
        fixture.ring.settles_within(SECOND * 12).await.unwrap();
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn two_nodes_with_damaged_snapshots_wait_for_the_third() {
    for (ending, extension) in [(Ending::Killed, ".base"), (Ending::Drained, ".copy")] {
        let fixture = Fixture::new(1, ending, &THREE).await;
        fixture.ring.advance(SECOND * 45).await;
        fixture.end(&THREE).await;

        let of_c = fixture.files(".c.");
        for file in fixture.files(extension).into_iter().filter(|file| !of_c.contains(file)) {
            std::fs::write(file, "").unwrap();
        }

        fixture.start(&["a", "b"]).await;
        fixture.ring.advance(SECOND * 20).await;
        fixture.start(&["c"]).await;
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_whose_only_files_are_damaged_get_owners_in_a_larger_ring() {
    let fixture = Fixture::new(1, Ending::Drained, &["a"]).await;
    fixture.end(&["a"]).await;
    fixture.files(".copy").into_iter().skip(1).for_each(|file| std::fs::write(file, "").unwrap());
    fixture.start(&THREE).await;
    fixture.ring.settled().await;
    assert_eq!(fixture.ring.owners().await.len(), 8);
}

#[tokio::test(start_paused = true)]
async fn files_that_a_running_ring_has_superseded_are_removed() {
    for ending in [Ending::Drained, Ending::Killed] {
        let mut fixture = Fixture::new(1, ending, &THREE).await;
        fixture.end(&["a"]).await;
        fixture.ring.advance(SECOND * 60).await;
        fixture.change().await;
        fixture.start(&["a"]).await;
        fixture.change().await;
        fixture.end(&THREE).await;
        assert_eq!([fixture.files(".unused-"), fixture.files(".loaded")].concat(), [] as [PathBuf; 0], "{ending:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_earlier_files_are_moved_aside_if_a_drain_is_killed_while_it_saves() {
    let fixture = Fixture::new(1, Ending::Drained, &["a"]).await;
    fixture.end(&["a"]).await;
    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
    fixture.ring.advance(SECOND).await;

    // Hide the earlier files, which a complete drain removes, and undo all but the first of its snapshots.
    let loaded = fixture.files(".loaded").remove(0);
    let hidden = fixture.folder.path().join("hidden");
    std::fs::rename(&loaded, &hidden).unwrap();
    fixture.end(&["a"]).await;
    std::fs::rename(&hidden, &loaded).unwrap();
    (1..8).flat_map(|id| fixture.files(&format!(".{id}.copy"))).for_each(|file| std::fs::remove_file(file).unwrap());
    fixture.start(&["a"]).await;
    fixture.ring.advance(SECOND).await;

    let manifest = std::fs::read(fixture.files(".unused-1").remove(0).join("manifest.json")).unwrap();
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
    let unused = manifest["partitions"].as_object().unwrap();
    assert!(!unused.is_empty() && !unused.contains_key("0"), "{manifest}");
}

/// Drains the nodes one by one. Each has writes that the one before lacks.
async fn drained_under_writes() -> Fixture {
    let mut fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    for name in ["a", "b"] {
        fixture.end(&[name]).await;
        fixture.change().await;
    }

    fixture.end(&["c"]).await;
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_late_node_moves_its_files_aside_if_a_former_peer_has_started_empty() {
    for peer_restarts in [false, true] {
        let fixture = drained_under_writes().await;
        fixture.start(&["b"]).await;
        fixture.ring.settled().await;

        if peer_restarts {
            fixture.end(&["b"]).await;
            fixture.start(&["b"]).await;
            fixture.ring.settled().await;
        }

        fixture.start(&["a"]).await;
        fixture.ring.settled().await;
        fixture.ring.advance(SECOND).await;
        assert_eq!(fixture.files(".a.unused-").len(), 1, "{peer_restarts}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_in_time_moves_no_files_aside_in_any_order() {
    for order in ORDERS {
        let fixture = drained_under_writes().await;
        fixture.start_in_order(order, SECOND * 10).await;
        fixture.assert_holds_all().await;
        fixture.end(&THREE).await;
        assert_eq!([fixture.files(".unused-"), fixture.files(".loaded")].concat(), [] as [PathBuf; 0], "{order}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(start_paused = true)]
async fn a_log_that_a_power_failure_cut_off_before_the_next_log_is_used_up_to_its_end() {
    let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    let mut files = fixture.read_files();
    let values = fixture.values.clone();

    fixture.change().await;
    fixture.ring.advance(SECOND * 20).await;
    fixture.end(&["a"]).await;

    // The disk has the new log's header, but neither the end of the old log nor anything else that came later.
    files.extend(fixture.read_files().into_iter().filter(|(path, _)| path.to_str().unwrap().ends_with(".2.log")));
    fixture.files(".a.").into_iter().for_each(|file| std::fs::remove_file(file).unwrap());

    for (path, mut bytes) in files {
        if path.extension().unwrap() == "log" {
            let is_new = path.to_str().unwrap().ends_with(".2.log");
            bytes = from_another_boot(&bytes, if is_new { 1 } else { usize::MAX });
        }

        std::fs::write(path, bytes).unwrap();
    }

    // Without the lease, which would show that the node ran on.
    fixture.ring.recreate_store();
    fixture.values = values;

    for _ in 0..2 {
        fixture.start(&["a"]).await;
        fixture.assert_holds_all().await;
        fixture.end(&["a"]).await;
    }
}

/// The first `count` records of a log, with another boot ID in its headers.
#[cfg(target_os = "linux")]
fn from_another_boot(log: &[u8], count: usize) -> Vec<u8> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let mut changed = log[..5].to_vec();
    let mut rest = &log[5..];

    for _ in 0..count {
        let Some(length) = rest.first_chunk().map(|length| u32::from_le_bytes(*length)) else { break };

        let mut body = rest[12..][..length as usize].to_vec();
        rest = &rest[12 + body.len()..];

        if let Some(offset) = body.windows(36).position(|window| window == boot.trim().as_bytes()) {
            body[offset] = b'x';
        }

        changed.extend([&length.to_le_bytes()[..], &xxhash_rust::xxh3::xxh3_64(&body).to_le_bytes(), &body].concat());
    }

    changed
}

#[tokio::test(start_paused = true)]
async fn a_failing_checkpoint_raises_an_alert_and_retains_its_logs() {
    let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    fixture.ring.node("a").monitor_by(|_| Default::default());
    fixture.ring.advance(SECOND * 25).await;
    fixture.change().await;

    // Simulate a disk with space for the write-ahead log but not for a checkpoint.
    let base = fixture.files(".base").remove(0);
    let aside = fixture.folder.path().join("aside");
    std::fs::rename(&base, &aside).and_then(|()| std::fs::create_dir(&base)).unwrap();
    fixture.ring.advance(SECOND * 25).await;

    let alert = fixture.ring.node("a").health().alerts.remove(0);
    assert!(alert.name == "keep-failing" && alert.is_active(), "{alert:?}");

    fixture.end(&["a"]).await;
    std::fs::remove_dir(&base).and_then(|()| std::fs::rename(&aside, &base)).unwrap();
    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_removed_data_directory_is_rewritten() {
    let fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    std::fs::remove_dir_all(fixture.folder.path()).unwrap();
    fixture.ring.advance(SECOND * 25).await;
    fixture.end(&["a"]).await;
    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
}

/// The fixture's next regular round of checkpoints is due only after the crash.
#[tokio::test(start_paused = true)]
async fn files_that_vanish_under_a_running_node_are_rewritten_within_seconds() {
    for mistake in ["remove the directory", "remove the logs", "put an empty one there", "put a copy there"] {
        let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
        let folder = fixture.folder.path();
        let elsewhere = tempfile::tempdir_in(folder.parent().unwrap()).unwrap();

        let replace_directory = |files: Vec<(PathBuf, Vec<u8>)>| {
            std::fs::rename(folder, elsewhere.path().join("data")).unwrap();
            std::fs::create_dir(folder).unwrap();
            fixture.replace_files(files);
        };

        match mistake {
            "remove the directory" => std::fs::remove_dir_all(folder).unwrap(),
            "remove the logs" => fixture.remove_files(".log"),
            "put an empty one there" => replace_directory(Vec::new()),
            _ => replace_directory(fixture.read_files()),
        }

        fixture.ring.advance(SECOND * 3).await;
        fixture.change().await;

        for file in [".lock", ".ring", ".log"] {
            assert_eq!(fixture.files(file).len(), 1, "{file} after the mistake to {mistake}");
        }

        fixture.end(&["a"]).await;
        fixture.start(&["a"]).await;
        fixture.assert_holds_all().await;
    }
}

/// No regular round of checkpoints is due between the mistake and the node's end.
#[tokio::test(start_paused = true)]
async fn files_that_change_under_a_running_node_are_rewritten_within_seconds() {
    let mistakes = [
        "remove the checkpoints",
        "copy old checkpoints in",
        "copy the log in",
        "copy the log out and in at once",
        "copy a log with a higher number in",
        "copy an old backup in",
    ];

    for mistake in mistakes {
        let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
        fixture.ring.advance(SECOND * 20).await;
        let old_backup = fixture.read_files();

        let old_logs = fixture.files(".log");
        while fixture.files(".log") == old_logs {
            fixture.change().await;
        }

        let recent_backup = fixture.read_files();
        fixture.change().await;

        // Like `cp`, this overwrites each file in place.
        let copy_in = |backup: Vec<(PathBuf, Vec<u8>)>, suffix: &str| {
            let selected = backup.into_iter().filter(|(path, _)| path.to_str().unwrap().ends_with(suffix));
            selected.for_each(|(path, bytes)| std::fs::write(path, bytes).unwrap());
        };

        match mistake {
            "remove the checkpoints" => fixture.remove_files(".base"),
            "copy old checkpoints in" => copy_in(old_backup, ".base"),
            "copy the log in" => copy_in(recent_backup, ".log"),
            "copy the log out and in at once" => {
                let backup = fixture.read_files();
                fixture.cache().set("between the copies".into(), "1".into(), None).await.unwrap();
                copy_in(backup, ".log");
            }
            "copy a log with a higher number in" => {
                let is_log = |path: &PathBuf| path.extension().unwrap() == "log";
                let (_, log) = old_backup.into_iter().find(|(path, _)| is_log(path)).unwrap();
                std::fs::write(fixture.folder.path().join("test-ring.a.99.log"), log).unwrap();
            }
            _ => copy_in(old_backup, ""),
        }

        println!("the mistake is to {mistake}");
        fixture.change().await;
        fixture.end(&["a"]).await;
        fixture.start(&["a"]).await;
        fixture.assert_holds_all().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_rewrites_checkpoints_that_have_just_been_removed() {
    let fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    fixture.ring.advance(SECOND * 25).await;

    fixture.remove_files(".base");
    fixture.ring.leave("a").await.unwrap();

    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn reading_and_linking_the_files_causes_no_extra_checkpoints() {
    let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    fixture.ring.advance(SECOND * 25).await;
    assert_eq!(fixture.files(".2.log").len(), 1, "one round has rotated the log");

    let backup = tempfile::tempdir_in(fixture.folder.path().parent().unwrap()).unwrap();
    for (path, _) in fixture.read_files() {
        std::fs::hard_link(&path, backup.path().join(path.file_name().unwrap())).unwrap();
    }

    fixture.change().await;
    fixture.change().await;
    assert_eq!(fixture.files(".2.log").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_log_saves_to_the_configured_path_after_a_rename() {
    let fixture = Fixture::new(1, Ending::Drained, &["a"]).await;
    let elsewhere = tempfile::tempdir_in(fixture.folder.path().parent().unwrap()).unwrap();
    std::fs::rename(fixture.folder.path(), elsewhere.path().join("data")).unwrap();

    fixture.end(&["a"]).await;
    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn renaming_the_data_directory_back_ends_the_alert() {
    let fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    fixture.ring.node("a").monitor_by(|_| Default::default());
    let is_failing = || fixture.ring.node("a").health().alerts.iter().any(|alert| alert.is_active());

    let elsewhere = tempfile::tempdir_in(fixture.folder.path().parent().unwrap()).unwrap();
    let renamed = elsewhere.path().join("data");
    std::fs::rename(fixture.folder.path(), &renamed).unwrap();
    fixture.ring.advance(SECOND * 3).await;
    assert!(is_failing());

    std::fs::rename(&renamed, fixture.folder.path()).unwrap();
    fixture.ring.advance(SECOND * 8).await;
    assert!(!is_failing());
}

#[tokio::test(start_paused = true)]
async fn a_renamed_data_directory_raises_an_alert_and_stays_complete() {
    let mut fixture = Fixture::new(1, Ending::Killed, &["a"]).await;
    fixture.ring.node("a").monitor_by(|_| Default::default());

    let elsewhere = tempfile::tempdir_in(fixture.folder.path().parent().unwrap()).unwrap();
    let renamed = elsewhere.path().join("data");
    std::fs::rename(fixture.folder.path(), &renamed).unwrap();

    fixture.ring.advance(SECOND * 3).await;
    assert_eq!(fixture.ring.node("a").health().alerts[0].name, "keep-failing");

    // This includes a regular round of checkpoints.
    fixture.ring.advance(SECOND * 25).await;
    fixture.change().await;
    fixture.end(&["a"]).await;

    std::fs::rename(&renamed, fixture.folder.path()).unwrap();
    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn the_latest_config_survives_a_store_rollback() {
    let fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    let first = fixture.configure(Revision::NONE, |config| config.paused = true).await;
    fixture.ring.advance(SECOND * 20).await;
    fixture.configure(first, |config| config.consistency = Consistency::Quorum).await;

    let wanted = fixture.ring.store().value("config");
    fixture.ring.roll_back(40);
    assert_ne!(fixture.ring.store().value("config"), wanted);

    fixture.assert_holds_all().await;
    assert_eq!(fixture.ring.store().value("config"), wanted);
}

#[tokio::test(start_paused = true)]
async fn the_ring_does_not_wait_for_a_node_that_drains_during_metadata_loss() {
    let fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    fixture.ring.recreate_store();
    fixture.end(&["c"]).await;
    fixture.ring.settles_within(SECOND * 5).await.unwrap();
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_joining_node_creates_no_ring_while_existing_nodes_are_frozen() {
    let fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    THREE.iter().for_each(|name| fixture.ring.pause(name));
    fixture.ring.recreate_store();

    let wake = async {
        fixture.ring.advance(SECOND * 30).await;
        assert_eq!(fixture.ring.store().value("meta"), None);
        THREE.iter().for_each(|name| fixture.ring.resume(name));
    };

    tokio::join!(fixture.start(&["new"]), wake);
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_wildcard_subscriber_is_not_mistaken_for_a_frozen_node() {
    let fixture = Fixture::new(1, Ending::Drained, &["a"]).await;
    fixture.end(&["a"]).await;
    fixture.ring.recreate_store();

    let bus = fixture.ring.bus();
    let began = fixture.ring.elapsed();
    let _listener = bus.subscribe(">", None, 64).await.unwrap();

    fixture.start(&["new"]).await;
    assert!(fixture.ring.elapsed() - began < SECOND * 2);
}

#[tokio::test(start_paused = true)]
async fn an_aborted_start_after_metadata_loss_loses_no_entries() {
    let fixture = Fixture::new(1, Ending::Drained, &THREE).await;
    for name in THREE {
        fixture.end(&[name]).await;
    }

    fixture.ring.recreate_store();
    fixture.start(&["c"]).await;
    fixture.ring.advance(SECOND).await;
    fixture.end(&["c"]).await;
    fixture.start(&["a", "b"]).await;
    fixture.ring.advance(SECOND * 9).await;
    fixture.start(&["c"]).await;
    fixture.assert_holds_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_node_stopped_during_a_nats_outage_persists_its_replicas() {
    let fixture = Fixture::new(1, Ending::Drained, &["a"]).await;
    fixture.ring.cut("a");
    fixture.ring.leave("a").await.unwrap_err();
    fixture.start(&["a"]).await;
    fixture.assert_holds_all().await;
}
