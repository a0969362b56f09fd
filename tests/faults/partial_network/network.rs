//! Three servers with a proxy on every route and link, and a `quorum` load on the nodes.

use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::{ELECTION_LIMIT, lead, metadata_leader};
use crate::common::cli::PROGRAM;
use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsCluster;
use crate::common::node::NodeProcess;
use crate::common::proxy::{Link, Proxy};
use crate::common::routes::Routes;
use crate::world::{keys, settled};

pub const FIVE_LEASES: Duration = Duration::from_secs(15);
/// The time in which `status` and the logs must name a fault.
const NAMING_LIMIT: Duration = Duration::from_secs(10);

pub struct Network {
    /// `node-N` starts with all its connections on `server-N`.
    pub cluster: Cluster<NatsCluster>,
    pub routes: Routes,
    /// By node, then by server.
    pub links: Vec<Vec<Proxy>>,
    /// Leads JetStream's metadata and the bucket.
    pub leader: usize,
    /// In ascending order.
    pub followers: [usize; 2],
    _logs: TempDir,
}

impl Network {
    pub async fn start() -> Self {
        let network = Self::start_pinned().await;
        network.links.iter().flatten().for_each(|link| link.set(Link::Open));

        network
    }

    /// Each node can reach only its own server.
    pub async fn start_pinned() -> Self {
        let logs = tempfile::tempdir().unwrap();
        let (servers, routes) = Routes::start(logs.path()).await;
        let mut cluster = Cluster::new(servers, []);
        let mut links = Vec::new();

        for number in 0..3 {
            links.push(links_only_to(&mut cluster.server, number).await);
            let node =
                cluster.spawn_via(&format!("node-{number}"), &urls(&links[number]), &["--consistency", "quorum"]);
            node.wait_ready(ELECTION_LIMIT).await;
        }

        let find_leader = || async { metadata_leader(logs.path()).ok_or("no server leads") };
        let leader = eventually(ELECTION_LIMIT, "JetStream has a leader", find_leader).await;
        let followers = Vec::from_iter((0..3).filter(|server| *server != leader)).try_into().unwrap();

        lead(&mut cluster.server, leader).await;
        settled(&cluster.all_nodes(), ELECTION_LIMIT).await;

        Self { cluster, routes, links, leader, followers, _logs: logs }
    }

    pub fn nodes_except(&self, number: usize) -> Vec<&NodeProcess> {
        let mut nodes = self.cluster.all_nodes();
        nodes.remove(number);

        nodes
    }

    /// Waits until one line of a log, and one of `status`, has all the words.
    pub async fn assert_named(&self, failed_at: Instant, words: &[&str]) {
        let url = self.links[self.leader][self.leader].url();
        let remaining = || NAMING_LIMIT.saturating_sub(failed_at.elapsed());
        let find = |text: String| match text.lines().any(|line| words.iter().all(|word| line.contains(word))) {
            true => Ok(()),
            false => Err(text),
        };

        let logs = || async { find(self.cluster.nodes.iter().map(NodeProcess::log).collect()) };
        eventually(remaining(), "a log names the fault", logs).await;

        let status = || async { find(text_of(&command(&url, &["status", "--timeout", "1s"]).await)) };
        eventually(remaining(), "status names the fault", status).await;
    }

    pub async fn status_of(&self, node: usize, path: &str) -> u16 {
        self.cluster.get(node, path).await.unwrap().status
    }
}

/// A proxy for each server. All but one are cut.
pub async fn links_only_to(servers: &mut NatsCluster, reachable: usize) -> Vec<Proxy> {
    let mut links = Vec::new();

    for server in 0..3 {
        let link = Proxy::to(servers.server(server).port()).await;
        link.set(if server == reachable { Link::Open } else { Link::Cut });
        links.push(link);
    }

    links
}

pub fn urls(links: &[Proxy]) -> String {
    Vec::from_iter(links.iter().map(Proxy::url)).join(",")
}

pub async fn command(nats: &str, arguments: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(PROGRAM);
    command.args(["--nats", nats]).args(arguments).kill_on_drop(true);

    tokio::time::timeout(ELECTION_LIMIT, command.output()).await.unwrap().unwrap()
}

pub fn text_of(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Writes and reads the keys of all partitions over HTTP.
pub struct Load {
    stop: CancellationToken,
    clients: JoinSet<()>,
    /// Each request's start, and its result.
    results: Arc<Mutex<Vec<(Instant, RequestResult)>>>,
}

type RequestResult = Result<(), String>;

impl Load {
    const CLIENTS_PER_NODE: usize = 6;

    /// Returns once every node has served some requests.
    pub async fn start(nodes: &[&NodeProcess], value_bytes: usize) -> Self {
        let mut load = Self { stop: CancellationToken::new(), clients: JoinSet::new(), results: Arc::default() };

        for node in nodes {
            crate::world::set(node, &crate::world::all(), "first").await.unwrap();

            let base = node.url("").await;
            (0..Self::CLIENTS_PER_NODE).for_each(|client| load.spawn_client(base.clone(), client, value_bytes));
        }

        load
    }

    fn spawn_client(&mut self, base: String, number: usize, value_bytes: usize) {
        let stop = self.stop.clone();
        let results = Arc::clone(&self.results);
        let http = Http::new();
        let value = "x".repeat(value_bytes);

        self.clients.spawn(async move {
            for key in keys().iter().cycle().skip(number * 11).step_by(7).take_while(|_| !stop.is_cancelled()) {
                let started = Instant::now();
                let response = match number % 3 {
                    0 => http.get(&format!("{base}/get?key={key}")).await,
                    _ => http.post(&format!("{base}/set"), &json!({ "key": key, "value": value })).await,
                };

                let result =
                    response.and_then(|response| (response.status == 200).then_some(()).ok_or(response.text()));
                results.lock().unwrap().push((started, result));
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
    }

    /// Runs until `end`. Every request that started after `start` must have succeeded.
    pub async fn assert_succeeds(self, start: Instant, end: Instant) {
        tokio::time::sleep_until(end.into()).await;
        self.stop.cancel();
        self.clients.join_all().await;

        let results = self.results.lock().unwrap();
        let failures = Vec::from_iter(results.iter().filter(|(_, result)| result.is_err()));
        let last_failure = failures.iter().max();
        let after = last_failure.map(|(at, _)| *at - results[0].0);
        eprintln!("{} of {} requests failed, the last of which began after {after:?}", failures.len(), results.len());

        assert!(last_failure.is_none_or(|(at, _)| *at < start), "{last_failure:?}");
        assert!(results.iter().filter(|(at, _)| *at >= start).count() >= 64, "too few requests");
    }

    pub async fn assert_recovers_within_five_leases(self, failed_at: Instant) {
        let start = failed_at + FIVE_LEASES;
        self.assert_succeeds(start, start + Duration::from_secs(2)).await;
    }
}

/// Sends plain requests for all partitions, to any node and to the partitions' own subjects.
pub async fn assert_plain_requests_succeed(nats: &str) {
    let client = async_nats::connect(nats).await.unwrap();

    for (partition, key) in keys().iter().enumerate() {
        for subject in ["cache-platform.set".to_owned(), format!("cache-platform.p.{partition}.set")] {
            let body = json!({ "key": key, "value": "plain" }).to_string();
            let response = client.request(subject.clone(), body.into()).await.expect(&subject);

            assert!(!String::from_utf8_lossy(&response.payload).contains("error"), "{subject}: {response:?}");
        }
    }
}
