//! Rolling upgrades from the previous release to the current binary, and back, under traffic. No request fails, no
//! entry is lost, and either version can coordinate a mixed ring.
//!
//! `scripts/previous.sh` builds the previous binary. Without it these tests are skipped.
#![allow(clippy::unwrap_used, clippy::print_stderr, clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nats_ring::types::Version;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::common::bulk::Bulk;
use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;
use crate::common::traffic::Traffic;

const READY: Duration = Duration::from_secs(30);
const SETTLED: Duration = Duration::from_secs(60);
const LEFT: Duration = Duration::from_secs(60);
/// Each entry is 10 to 60 KB.
const ENTRIES: usize = 600;
const ROUND_KEYS: usize = 40;
const FRONT_CLIENTS: usize = 4;
/// The interval at which each HTTP client writes and reads back.
const FRONT_PACE: Duration = Duration::from_millis(20);

/// Which program a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Program {
    Old,
    New,
}

const STORE: &str = "[store]\nurl = 'sqlite:notes.db'\nprefix = 'note:'\ntable = 'notes'\nkey = 'id'\nvalue = 'body'\n\
                     mode = 'write-through'";

/// A ring of three whose nodes are replaced one by one.
struct MixedVersionRing {
    cluster: Cluster,
    previous: PathBuf,
    /// The nodes' working directory, with their database and its settings.
    folder: tempfile::TempDir,
    /// The program that was last started under each name.
    programs: BTreeMap<String, Program>,
    front: Arc<Front>,
}

impl MixedVersionRing {
    fn new() -> Self {
        let previous = previous_program();
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("store.toml"), STORE).unwrap();

        let cluster = Cluster::start().with_server_killed_first();
        let front = Arc::default();
        let ring = Self { cluster, previous, folder, programs: BTreeMap::new(), front };

        ring.database().execute_batch("create table notes(id integer primary key, body text)").unwrap();
        ring
    }

    fn database(&self) -> rusqlite::Connection {
        rusqlite::Connection::open(self.folder.path().join("notes.db")).unwrap()
    }

    async fn join(&mut self, program: Program, name: &str) {
        let mut command = match program {
            Program::Old => self.cluster.node_command(&self.previous, name),
            Program::New => self.cluster.node_command(PROGRAM, name),
        };

        // A long lease, so that a busy machine does not cause suspensions, which are not under test here.
        command.args(["--lease", "6s"]);
        command.current_dir(self.folder.path()).args(["--config", "store.toml"]);

        self.cluster.spawn_command(name, command).wait_ready(READY).await;
        self.programs.insert(name.to_owned(), program);
    }

    /// Drains a node and starts the other version under the same name.
    async fn replace(&mut self, name: &str, program: Program) {
        let node = self.cluster.take(name);
        assert_ne!(self.programs[name], program, "{name}");

        self.open_front().await;
        node.drain(LEFT).await;

        self.settled().await;
        self.join(program, name).await;
        self.settled().await;
        self.open_front().await;
    }

    /// Updates the simulated load balancer, so that requests avoid a node that is about to stop.
    async fn open_front(&self) {
        let addresses = self.addresses().await;
        *self.front.addresses.lock().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    async fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for node in &self.cluster.nodes {
            addresses.push(node.url("").await);
        }

        addresses
    }

    async fn ring(&self, node: &NodeProcess) -> Result<Value, String> {
        let answer = self.cluster.http.get(&node.url("/ring").await).await?;
        if answer.status == 200 { Ok(answer.json()) } else { Err(answer.text()) }
    }

    /// Waits until all nodes agree that every partition is served and the ring is balanced.
    async fn settled(&self) {
        let share = 64 / self.cluster.nodes.len();
        eventually(SETTLED, "all nodes see the same balanced ring", || async {
            let mut tables = Vec::new();
            for node in &self.cluster.nodes {
                let ring = self.ring(node).await.map_err(|error| format!("{}: {error}", node.name))?;
                let rows = ring["partitions"].as_array().unwrap();
                let row =
                    |row: &Value| (row["state"] == "serving").then(|| (row["owner"].clone(), row["epoch"].clone()));

                tables.push(rows.iter().map(row).collect::<Option<Vec<_>>>().ok_or("not all are served")?);
            }

            let owned = |name: &str| tables[0].iter().filter(|(owner, _)| *owner == json!(name)).count();
            let shares: Vec<usize> = self.cluster.nodes.iter().map(|node| owned(&node.name)).collect();
            let even = tables[0].len() == 64 && shares.iter().all(|owned| *owned >= share);

            if even && tables.iter().all(|table| *table == tables[0]) { Ok(()) } else { Err(format!("{shares:?}")) }
        })
        .await;
    }

    /// Runs a command of the CLI, which must succeed, and returns its output.
    fn run(&self, program: &Path, arguments: &[&str]) -> String {
        let output =
            Command::new(program).args(arguments).args(["--nats", &self.cluster.server.url()]).output().unwrap();
        assert!(output.status.success(), "{program:?} {arguments:?}: {output:?}");

        String::from_utf8(output.stdout).unwrap()
    }

    /// Asserts that the CLI of either version lists every node.
    fn operators_see_all(&self) {
        for program in [&self.previous, Path::new(PROGRAM)] {
            let listed = self.run(program, &["nodes", "--json"]);
            assert!(self.cluster.nodes.iter().all(|node| listed.contains(&node.name)), "{program:?}: {listed}");
        }
    }

    /// Asserts that the client of either version reads the other's writes, on every node.
    async fn clients_of_either_version_reach_all(&self) {
        for node in &self.cluster.nodes {
            let key = self.key_owned_by(node).await;
            let (old, new) = (self.previous.as_path(), Path::new(PROGRAM));

            for (writer, reader, value) in [(old, new, "from-old"), (new, old, "from-new")] {
                self.run(writer, &["set", &key, value]);
                assert_eq!(self.run(reader, &["get", &key]).trim_end(), value, "{key} on {}", node.name);
            }
        }
    }

    async fn key_owned_by(&self, node: &NodeProcess) -> String {
        for key in (0..1000).map(|number| format!("client-{number}")) {
            let owner = self.cluster.http.get(&node.url(&format!("/owner?key={key}")).await).await.unwrap();

            if owner.json()["is_local"] == true {
                return key;
            }
        }

        panic!("{} owns no key", node.name);
    }

    /// Returns the coordinator's version, after checking that all nodes agree on the coordinator.
    async fn coordinator(&self) -> Program {
        let mut found = Vec::new();
        for node in &self.cluster.nodes {
            let ring = self.ring(node).await.unwrap();
            let writes = ring["nodes"].as_array().unwrap().iter().find(|member| member["coordinator"] == json!(true));
            found.push(writes.unwrap_or_else(|| panic!("nobody coordinates: {ring}"))["node"].clone());
        }

        assert!(found.iter().all(|name| *name == found[0]), "{found:?}");
        let coordinator = self.cluster.node(found[0].as_str().unwrap());
        self.programs[&coordinator.name]
    }
}

/// HTTP clients behind a simulated load balancer, and the results of their requests.
#[derive(Default)]
struct Front {
    addresses: Mutex<Vec<String>>,
    stop: AtomicBool,
    answered: AtomicU64,
    problems: Mutex<Vec<String>>,
}

impl Front {
    fn address(&self, turn: usize) -> String {
        let addresses = self.addresses.lock().unwrap_or_else(PoisonError::into_inner);
        addresses[turn % addresses.len()].clone()
    }

    fn problem(&self, what: String) {
        self.problems.lock().unwrap_or_else(PoisonError::into_inner).push(what);
    }

    /// Writes increasing numbers to this client's keys, and reads each back through another node.
    async fn write_and_read(self: Arc<Self>, client: usize, consistency: &str) {
        let http = Http::new();
        let mut tick = tokio::time::interval(FRONT_PACE);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);

        for round in 0.. {
            if self.stop.load(Ordering::SeqCst) {
                return;
            }

            tick.tick().await;
            let key = format!("front-{client}-{}", round % 16);
            let body = json!({"key": key, "value": round, "consistency": consistency});
            let set = http.post(&format!("{}/set", self.address(round)), &body).await;

            match set {
                Ok(answer) if answer.status == 200 => self.answered.fetch_add(1, Ordering::Relaxed),
                other => return self.problem(format!("set {key}: {other:?}")),
            };

            match http.get(&format!("{}/get?key={key}&consistency={consistency}", self.address(round + 1))).await {
                Ok(answer) if answer.status == 200 && answer.json()["value"] == json!(round) => {
                    self.answered.fetch_add(1, Ordering::Relaxed);
                }
                other => return self.problem(format!("get {key}, {round} was acknowledged: {other:?}")),
            }
        }
    }
}

/// Replaces each node in turn, verifying the ring after each step. Returns the versions that coordinated a mixed ring.
async fn replace_each(
    ring: &mut MixedVersionRing,
    order: [&str; 3],
    to: Program,
    bulk: &Arc<Bulk>,
    traffic: &Traffic,
) -> Vec<Program> {
    let mut mixed = Vec::new();
    for name in order {
        let began = Instant::now();
        ring.replace(name, to).await;

        let changed = began.elapsed();
        let coordinator = ring.coordinator().await;

        if ring.cluster.nodes.iter().any(|node| ring.programs[&node.name] != to) {
            mixed.push(coordinator);
        }

        ring.operators_see_all();
        ring.clients_of_either_version_reach_all().await;
        tags_and_database_writes_work(ring).await;

        bulk.read_all(&traffic.client, &ring.addresses().await).await;
        eprintln!("{name} replaced by {to:?} in {changed:.1?}; the coordinator is {coordinator:?}");

        let plain = traffic.account.problems.lock().await;
        assert!(plain.is_empty(), "{name}: {} problems: {:#?}", plain.len(), &plain[..plain.len().min(10)]);

        let front = ring.front.problems.lock().unwrap_or_else(PoisonError::into_inner);
        assert!(front.is_empty(), "{name}: {front:#?}");
    }

    mixed
}

/// Writes tagged entries and database rows through every node. Entries tagged `kept` and the rows accumulate over the
/// calls, so their counts also show that nothing from an earlier call was lost or has reappeared.
async fn tags_and_database_writes_work(ring: &MixedVersionRing) {
    const PER_NODE: i64 = 8;

    let rows = || ring.database().query_row("select count(*) from notes", [], |row| row.get::<_, i64>(0)).unwrap();
    let http = &ring.cluster.http;
    for address in ring.addresses().await {
        let first = rows();
        for n in first..first + PER_NODE {
            for body in [
                json!({"key": format!("kept-{n}"), "value": n, "tags": ["kept"]}),
                json!({"key": format!("dropped-{n}"), "value": n, "tags": ["dropped"]}),
                json!({"key": format!("note:{n}"), "value": "text"}),
            ] {
                let response = http.post(&format!("{address}/set"), &body).await.unwrap();
                assert_eq!(response.status, 200, "{body}: {}", response.text());
            }
        }

        assert_eq!(rows(), first + PER_NODE);
        let count = async |tag: &str| http.get(&format!("{address}/v1/count?tag={tag}")).await.unwrap().json();
        assert_eq!(count("dropped").await["count"], PER_NODE);
        assert_eq!(http.delete(&format!("{address}/v1/keys?tag=dropped")).await.unwrap().status, 200);
        assert_eq!(count("dropped").await["count"], 0);
        assert_eq!(count("kept").await["count"], first + PER_NODE);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_evicts_and_takes_over_from_the_other() {
    let mut ring = MixedVersionRing::new();
    ring.join(Program::Old, "node-1").await;
    ring.join(Program::New, "node-2").await;
    ring.settled().await;

    for (killed, joins, name) in [(Program::Old, Program::Old, "node-3"), (Program::New, Program::New, "node-4")] {
        assert_eq!(ring.coordinator().await, killed);
        let oldest = ring.cluster.nodes.remove(0);
        assert_eq!(ring.programs[&oldest.name], killed);

        oldest.kill9();
        ring.settled().await;
        assert_ne!(ring.coordinator().await, killed);

        ring.join(joins, name).await;
        ring.settled().await;
    }
}

/// Writes `key-0`, `key-1`, … with the value `round`, and returns their versions.
async fn write_round(node: &NodeProcess, round: usize, consistency: &str) -> Vec<Version> {
    let http = Http::new();
    let mut versions = Vec::new();

    for key in 0..ROUND_KEYS {
        let body = json!({"key": format!("key-{key}"), "value": round, "consistency": consistency});
        let stored = node.post_until_ok(&http, "/set", &body, SETTLED).await;

        versions.push(stored.json()["version"].as_str().unwrap().parse().unwrap());
    }

    versions
}

async fn assert_has_round(node: &NodeProcess, round: usize) {
    let http = Http::new();
    for key in 0..ROUND_KEYS {
        let got = http.get(&node.url(&format!("/get?key=key-{key}")).await).await.unwrap();
        assert_eq!(got.json()["value"], round, "key-{key}: {}", got.text());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_node_replicates_and_takes_over_a_ring_that_the_current_version_created() {
    let mut ring = MixedVersionRing::new();
    ring.join(Program::New, "node-1").await;
    ring.join(Program::Old, "node-2").await;
    ring.settled().await;
    let before = write_round(&ring.cluster.nodes[0], 1, "quorum").await;

    let creator = ring.cluster.nodes.remove(0);
    drain(&ring, &creator).await;
    ring.settled().await;

    assert_has_round(&ring.cluster.nodes[0], 1).await;
    let after = write_round(&ring.cluster.nodes[0], 2, "eventual").await;
    assert!(before.iter().zip(&after).all(|(before, after)| before < after), "{before:?} {after:?}");

    ring.join(Program::New, "node-3").await;
    drain(&ring, &ring.cluster.nodes[0]).await;
    assert_has_round(&ring.cluster.nodes[1], 2).await;
}

/// Each version runs a ring of one node, which has the name of its ring.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_imports_the_others_export() {
    let previous = previous_program();
    let (old, new) = (previous.as_path(), Path::new(PROGRAM));
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("entries.jsonl");
    let mut cluster = Cluster::start();

    for (program, name, partitions) in [(old, "old", "4"), (new, "new", "3")] {
        let mut command = cluster.node_command(program, name);
        command.args(["--platform", name, "--partitions", partitions, "--lease", "6s"]);
        cluster.spawn_command(name, command);
    }
    cluster.wait_ready(READY).await;

    let url = cluster.server.url();
    let run = async |program: &Path, arguments: &str| {
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).arg(&file).args(["--nats", &url]);

        let process = NodeProcess::spawn_command(arguments, command);
        assert_eq!(process.wait_exit(LEFT).await, Some(0), "{}", process.log());
    };

    write_round(cluster.node("old"), 1, "eventual").await;
    run(old, "export --platform old").await;
    run(new, "import --platform new").await;
    assert_has_round(cluster.node("new"), 1).await;

    write_round(cluster.node("new"), 2, "eventual").await;
    run(new, "export --platform new").await;
    run(old, "import --platform old --overwrite").await;
    assert_has_round(cluster.node("old"), 2).await;

    // The current commands also work against the old node.
    run(new, "export --platform old").await;
    write_round(cluster.node("old"), 3, "eventual").await;
    run(new, "import --platform old --overwrite").await;
    assert_has_round(cluster.node("old"), 2).await;
}

/// Drains a node with the current version's command.
async fn drain(ring: &MixedVersionRing, node: &NodeProcess) {
    let mut command = Command::new(PROGRAM);
    command.args(["drain", &node.name, "--nats", &ring.cluster.server.url()]);
    assert_eq!(NodeProcess::spawn_command("drain", command).wait_exit(LEFT).await, Some(0));
    assert_eq!(node.wait_exit(LEFT).await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_recovers_from_the_others_write_ahead_log() {
    let old = previous_program();
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start();

    for (round, program) in [&old, Path::new(PROGRAM), &old].into_iter().enumerate() {
        let mut command = cluster.node_command(program, "node-1");
        command.args(["--partitions", "4"]);
        command.args(["--replicas", "1", "--snapshot-interval", "1h", "--data-dir"]).arg(folder.path());
        let node = cluster.spawn_command("node-1", command);
        node.wait_ready(SETTLED).await;

        if round > 0 {
            assert_has_round(node, round - 1).await;
        }
        write_round(node, round, "strong").await;
        node.kill9();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_and_rollback_fails_no_request_and_loses_no_entry() {
    let mut ring = MixedVersionRing::new();
    let front = Arc::clone(&ring.front);
    for name in ["node-1", "node-2", "node-3"] {
        ring.join(Program::Old, name).await;
    }
    ring.settled().await;
    ring.open_front().await;
    let client = async_nats::connect(ring.cluster.server.url()).await.unwrap();
    let bulk = Bulk::new(ENTRIES);
    bulk.write_all(&client).await;
    let traffic = Traffic::start(&client);
    let mut front_clients = JoinSet::new();
    for number in 0..FRONT_CLIENTS {
        front_clients.spawn(Arc::clone(&front).write_and_read(number, "eventual"));
    }

    // The oldest node is the coordinator. Replacing it last keeps the old version writing the plan until then.
    let up = replace_each(&mut ring, ["node-2", "node-3", "node-1"], Program::New, &bulk, &traffic).await;
    assert_eq!(up, [Program::Old, Program::Old]);
    // Now node-2 is the oldest.
    let down = replace_each(&mut ring, ["node-3", "node-1", "node-2"], Program::Old, &bulk, &traffic).await;
    assert_eq!(down, [Program::New, Program::New]);

    front.stop.store(true, Ordering::SeqCst);
    while let Some(ended) = front_clients.join_next().await {
        ended.unwrap();
    }
    let account = traffic.stop().await;
    let problems = account.problems.lock().await;
    assert!(problems.is_empty(), "{} problems: {:#?}", problems.len(), &problems[..problems.len().min(10)]);
    let front_problems = front.problems.lock().unwrap_or_else(PoisonError::into_inner).clone();
    assert!(front_problems.is_empty(), "{front_problems:#?}");
    for (key, value) in account.last_written.lock().await.iter() {
        let answer = ring.cluster.http.get(&format!("{}/get?key={key}", front.address(0))).await.unwrap();
        assert_eq!(answer.json()["value"], json!(value), "{key}: the last acknowledged write is not what is read");
    }
    let plain = account.answered.load(Ordering::SeqCst);
    let over_http = front.answered.load(Ordering::SeqCst);
    eprintln!(
        "{plain} requests of plain clients and {over_http} over HTTP answered, none failed; {ENTRIES} entries kept"
    );
    assert!(plain > 1000 && over_http > 1000, "too little traffic to show anything: {plain}, {over_http}");
}

/// With three replicas, `strong` needs a fourth node while one is replaced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_upgrade_loses_no_write_at_any_consistency_level() {
    const NAMES: [&str; 4] = ["node-1", "node-2", "node-3", "node-4"];
    const LEVELS: [&str; 3] = ["eventual", "quorum", "strong"];

    let mut ring = MixedVersionRing::new();
    for name in NAMES {
        ring.join(Program::Old, name).await;
    }
    ring.settled().await;
    ring.open_front().await;

    let front = Arc::clone(&ring.front);
    let mut front_clients = JoinSet::new();
    for (number, level) in LEVELS.into_iter().enumerate() {
        front_clients.spawn(Arc::clone(&front).write_and_read(number, level));
    }

    // Each round is written before a node is replaced, and read afterwards.
    for (round, (name, level)) in NAMES.into_iter().zip(LEVELS.into_iter().cycle()).enumerate() {
        write_round(ring.cluster.node(name), round, level).await;
        ring.replace(name, Program::New).await;
        assert_has_round(ring.cluster.node(name), round).await;
    }

    front.stop.store(true, Ordering::SeqCst);
    front_clients.join_all().await;

    let problems = front.problems.lock().unwrap_or_else(PoisonError::into_inner);
    assert!(problems.is_empty(), "{problems:#?}");

    let answered = front.answered.load(Ordering::SeqCst);
    assert!(answered > 100, "too little traffic to show anything: {answered}");
}

/// All old nodes are drained, one ahead of the others, and the current version starts from their data directories.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn persisted_data_is_restored() {
    const KEPT: usize = 200;

    let previous = previous_program();
    let folders = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start();
    let http = Http::new();

    let start = |cluster: &mut Cluster, program: &Path| {
        for name in ["node-1", "node-2", "node-3"] {
            let mut command = cluster.node_command(program, name);
            command.arg("--data-dir").arg(folders.path().join(name));
            cluster.spawn_command(name, command);
        }
    };

    start(&mut cluster, &previous);
    cluster.wait_ready(READY).await;
    let old = &cluster.nodes;

    for key in 0..KEPT {
        let body = json!({"key": format!("key-{key}"), "value": key, "consistency": "strong"});
        old[key % 3].post_until_ok(&http, "/set", &body, SETTLED).await;
    }

    old[0].sigterm();
    old[0].wait_exit(LEFT).await;

    for key in (0..KEPT).step_by(2) {
        let url = old[1].url(&format!("/delete?key=key-{key}")).await;
        assert_eq!(http.delete(&url).await.unwrap().status, 200);
    }

    old[1..].iter().for_each(NodeProcess::sigterm);

    for node in &old[1..] {
        node.wait_exit(LEFT).await;
    }

    start(&mut cluster, Path::new(PROGRAM));
    cluster.wait_ready(SETTLED).await;

    for key in 0..KEPT {
        let url = cluster.nodes[key % 3].url(&format!("/get?key=key-{key}")).await;
        eventually(SETTLED, &format!("key-{key} is as it was left"), || async {
            let got = http.get(&url).await?;
            let expected = if key % 2 == 0 { (404, Value::Null) } else { (200, json!(key)) };
            if (got.status, got.json()["value"].clone()) == expected { Ok(()) } else { Err(got.text()) }
        })
        .await;
    }
}
