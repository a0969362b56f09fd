//! No write begins after its deadline, whichever front end took it and wherever it waited.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use hyper::Method;
use nats_ring::RingClient;
use nats_ring::cache::{CacheClient, Limits};
use nats_ring::connect::{ConnectOptions, Connection};
use nats_ring::internals::rpc::nats::NatsBus;
use nats_ring::internals::rpc::{Bus, WRITE_TIMEOUT};
use nats_ring::types::{KeyHash, PartitionCount, RingName};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::common::cluster::Cluster;
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::proxy::{Link, MBIT, Proxy};
use crate::world::{Row, SETTLE_LIMIT, all, all_read, keys, owned_by, served_table, set, settled, three};

const RING: &str = "cache-platform";
const HEALTHY: usize = 0;
const FAULTY: usize = 1;
/// Longer than a write's timeout, and too short for a connection to be given up.
const FAULT_DURATION: Duration = WRITE_TIMEOUT.saturating_add(Duration::from_millis(700));
/// Enough concurrent writes to be bundled, and for each node to receive some of the plain ones.
const KEYS_PER_PATH: usize = 12;

/// The way in which a write enters the ring. A number is the node that receives it, or whose link the client shares.
#[derive(Debug, Clone, Copy)]
enum FrontEnd {
    HttpPut(usize),
    HttpIncrement(usize),
    HttpBatch(usize),
    Library(usize),
    NatsJson,
    NatsKeySubject,
    NatsBatch,
}

use FrontEnd::{HttpBatch, HttpIncrement, HttpPut, Library, NatsBatch, NatsJson, NatsKeySubject};

const TO_FAULTY_OWNER: [FrontEnd; 7] = [
    HttpPut(HEALTHY),
    HttpIncrement(HEALTHY),
    HttpBatch(HEALTHY),
    Library(HEALTHY),
    NatsJson,
    NatsKeySubject,
    NatsBatch,
];
const HTTP_AT_FAULTY_NODE: [FrontEnd; 3] = [HttpPut(FAULTY), HttpIncrement(FAULTY), HttpBatch(FAULTY)];

/// Two nodes, one of them behind a proxy. Their lease outlasts the faults, so only a deadline can stop a late write.
struct ProxiedPair {
    cluster: Cluster,
    clients: [CacheClient; 2],
    table: Vec<Row>,
    proxy: Proxy,
}

async fn library_client(url: &str) -> CacheClient {
    let client = RingClient::connect(ConnectOptions::new([url]), RingName::new(RING).unwrap()).await.unwrap();

    CacheClient::new(Arc::new(client), Limits::default())
}

impl ProxiedPair {
    async fn start() -> Self {
        let mut cluster = Cluster::start();
        let proxy = Proxy::to(cluster.server.port()).await;
        let flags = ["--lease", "15s", "--replicas", "1"];

        cluster.spawn("healthy", &flags);
        cluster.spawn_via("faulty", &proxy.url(), &flags);
        let table = settled(&cluster.all_nodes(), 2 * SETTLE_LIMIT).await;

        let clients = [library_client(&cluster.server.url()).await, library_client(&proxy.url()).await];
        let nats = async_nats::connect(cluster.server.url()).await.unwrap();
        Self { cluster: cluster.with_nats(nats), clients, table, proxy }
    }

    fn keys(&self, label: &str, front_end: FrontEnd, owner: usize) -> Vec<String> {
        let owned = owned_by(&self.table, &self.cluster.nodes[owner].name);
        let is_owned =
            |key: &String| owned.contains(&KeyHash::Xxh3.partition(key.as_bytes(), PartitionCount::DEFAULT).index());

        (0..).map(|number| format!("{label}-{front_end:?}-{number}")).filter(is_owned).take(KEYS_PER_PATH).collect()
    }

    async fn http(&self, node: usize, method: Method, path: &str, body: String) {
        let url = self.cluster.nodes[node].url(path).await;
        let headers: &[_] = if path.ends_with("incr") { &[("idempotency-key", "once")] } else { &[] };

        let _ = Http::new().request_with(method, &url, headers, Some(body.into())).await;
    }

    async fn plain(&self, subject: &str, body: String) {
        let _ = self.cluster.nats().request(format!("{RING}.{subject}"), body.into()).await;
    }

    /// Writes two keys. The responses do not matter, because a late write may fail in several ways.
    async fn write(&self, front_end: FrontEnd, keys: &[String]) {
        let batch: Value = keys.iter().map(|key| json!({"command": "set", "key": key, "value": 1})).collect();
        let write_one = async |key: &String| match front_end {
            HttpPut(node) => self.http(node, Method::PUT, &format!("/v1/keys/{key}"), "1".to_owned()).await,
            HttpIncrement(node) => self.http(node, Method::POST, &format!("/v1/keys/{key}/incr"), String::new()).await,
            HttpBatch(node) => self.http(node, Method::POST, "/v1/batch", batch.to_string()).await,
            Library(link) => drop(self.clients[link].set(key.clone().into(), "1".into(), None).await),
            NatsJson => self.plain("set", json!({"key": key, "value": 1}).to_string()).await,
            NatsKeySubject => self.plain(&format!("key.set.{key}"), "1".to_owned()).await,
            NatsBatch => self.plain("batch", batch.to_string()).await,
        };

        join_all(keys.iter().map(write_one)).await;
    }

    async fn write_all(&self, label: &str, paths: &[(FrontEnd, usize)]) {
        let write_path = async |&(front_end, owner): &(FrontEnd, usize)| {
            let keys = self.keys(label, front_end, owner);
            join_all(keys.chunks(2).map(|pair| self.write(front_end, pair))).await;
        };

        join_all(paths.iter().map(write_path)).await;
    }

    /// The number of stored keys for each path.
    async fn count_stored(&self, label: &str, paths: &[(FrontEnd, usize)]) -> Vec<usize> {
        let mut counts = Vec::new();
        for &(front_end, owner) in paths {
            let keys = self.keys(label, front_end, owner).into_iter().map(Bytes::from).collect();
            let replies = self.clients[HEALTHY].get_many(keys).await;
            counts.push(replies.into_iter().filter_map(|reply| reply.unwrap().found).count());
        }

        counts
    }

    async fn wait_until_writable(&self, label: &str, paths: &[(FrontEnd, usize)]) {
        eventually(SETTLE_LIMIT, "every front end stores its keys", || async {
            self.write_all(label, paths).await;
            let counts = self.count_stored(label, paths).await;
            if counts.iter().all(|count| *count == KEYS_PER_PATH) { Ok(()) } else { Err(format!("{counts:?}")) }
        })
        .await;
    }

    /// Each path is a front end and the owner of its keys.
    async fn assert_no_late_write(&self, paths: &[(FrontEnd, usize)], begin_fault: impl Fn(), end_fault: impl Fn()) {
        self.wait_until_writable("before", paths).await;

        begin_fault();
        tokio::join!(self.write_all("late", paths), async {
            sleep(FAULT_DURATION).await;
            end_fault();
        });

        // These writes travel behind the late ones.
        self.wait_until_writable("after", paths).await;
        assert_eq!(self.count_stored("late", paths).await, vec![0; paths.len()], "{paths:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_executed_after_its_senders_or_its_receivers_link_has_stalled() {
    let pair = ProxiedPair::start().await;
    let mut paths = TO_FAULTY_OWNER.map(|front_end| (front_end, FAULTY)).to_vec();
    paths.extend(HTTP_AT_FAULTY_NODE.map(|front_end| (front_end, HEALTHY)));
    paths.push((Library(FAULTY), HEALTHY));

    pair.assert_no_late_write(&paths, || pair.proxy.set(Link::Stalled), || pair.proxy.set(Link::Open)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_write_is_executed_after_it_has_waited_for_a_frozen_node() {
    let pair = ProxiedPair::start().await;
    let mut paths = TO_FAULTY_OWNER.map(|front_end| (front_end, FAULTY)).to_vec();
    for owner in [HEALTHY, FAULTY] {
        paths.extend(HTTP_AT_FAULTY_NODE.map(|front_end| (front_end, owner)));
    }

    pair.assert_no_late_write(&paths, || pair.cluster.nodes[FAULTY].sigstop(), || pair.cluster.nodes[FAULTY].sigcont())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_calls_with_a_short_timeout_do_not_change_a_newer_value() {
    let pair = ProxiedPair::start().await;
    let key = Bytes::from(pair.keys("key", Library(FAULTY), HEALTHY).remove(0));
    let timeout = Duration::from_secs(1);
    let stalled = pair.clients[FAULTY].clone().with_timeouts(timeout, timeout);
    pair.clients[FAULTY].set(key.clone(), "1".into(), None).await.unwrap();

    pair.proxy.set(Link::Stalled);
    let (increment, touch) = tokio::join!(
        stalled.increment(key.clone(), 1, None),
        stalled.get_and_touch(key.clone(), Duration::from_secs(99))
    );
    assert!(increment.is_err() && touch.is_err());
    let newer = pair.clients[HEALTHY].set(key.clone(), "10".into(), None).await.unwrap();

    pair.proxy.set(Link::Open);
    let entry = pair.clients[FAULTY].get(key).await.unwrap().found.unwrap();
    assert_eq!((entry.version, entry.remaining_ttl), (newer.version, None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_large_requests_and_responses_cross_the_link_once() {
    const VALUE_BYTES: usize = 500_000;
    const VALUES: usize = 3;
    let pair = ProxiedPair::start().await;
    let keys = pair.keys("large", Library(FAULTY), HEALTHY).into_iter().take(VALUES).map(Bytes::from);
    let client = pair.clients[FAULTY].clone().with_timeouts(SETTLE_LIMIT, SETTLE_LIMIT);
    let before = [pair.proxy.bytes_to_server(), pair.proxy.bytes_to_client()];

    pair.proxy.set_bandwidth(Some(10 * MBIT));
    let value = Bytes::from(format!("\"{}\"", "v".repeat(VALUE_BYTES)));
    join_all(keys.clone().map(async |key| client.set(key, value.clone(), None).await.unwrap())).await;
    join_all(keys.map(async |key| client.get(key).await.unwrap().found.unwrap())).await;
    // This request travels behind any copies.
    client.exists("other".into()).await.unwrap();

    let carried = [pair.proxy.bytes_to_server() - before[0], pair.proxy.bytes_to_client() - before[1]];
    assert!(carried.iter().all(|bytes| *bytes < ((VALUES + 1) * VALUE_BYTES) as u64), "{carried:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bus_without_a_listener_bounds_the_age_of_plain_requests() {
    const STALL: Duration = Duration::from_secs(2);
    let server = NatsServer::start();
    let proxy = Proxy::to(server.port()).await;
    let bus = NatsBus::new(Connection::open(&ConnectOptions::new([proxy.url()])).await.unwrap());
    let mut requests = bus.listen("ring.set", Some(nats_ring::internals::rpc::subject::QUEUE), 8).await.unwrap();
    bus.flush().await.unwrap();
    let client = async_nats::connect(server.url()).await.unwrap();

    proxy.set(Link::Stalled);
    client.publish("ring.set", Bytes::new()).await.unwrap();
    sleep(STALL).await;
    proxy.set(Link::Open);
    tokio::time::timeout(SETTLE_LIMIT, requests.next()).await.unwrap();
    assert!(requests.max_age() >= STALL);

    let recovery = async {
        while requests.max_age() >= STALL {
            client.publish("ring.set", Bytes::new()).await.unwrap();
            requests.next().await;
        }
    };
    tokio::time::timeout(SETTLE_LIMIT, recovery).await.unwrap();
}

async fn assert_isolated_owner_executes_no_write(begin_outage: fn(&mut NatsServer), end_outage: fn(&mut NatsServer)) {
    let (mut server, nodes) = three(&[]).await;
    let owner = &nodes[0];
    let owned = owned_by(&served_table(owner).await.unwrap(), &owner.name);
    set(owner, &all(), "kept").await.unwrap();

    begin_outage(&mut server);
    eventually(SETTLE_LIMIT, "the owner is suspended", || async {
        let ring = Http::new().get(&owner.url("/ring").await).await?.json();
        if ring["suspended"].is_object() { Ok(()) } else { Err("not suspended".to_owned()) }
    })
    .await;

    // The second write to each key waits behind the first.
    let put = async |partition: &usize| {
        let url = owner.url(&format!("/v1/keys/{}", keys()[*partition])).await;
        let response = Http::new().request(Method::PUT, &url, Some("\"rejected\"".into())).await.unwrap();
        assert_eq!(response.status, 503, "{}", response.text());
    };
    join_all(owned.iter().chain(&owned).map(put)).await;

    end_outage(&mut server);
    all_read(&[owner], &owned, "kept", SETTLE_LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_executes_no_write_while_nats_is_down() {
    assert_isolated_owner_executes_no_write(NatsServer::stop, NatsServer::start_again).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_executes_no_write_while_nats_is_frozen() {
    assert_isolated_owner_executes_no_write(|server| server.pause(), |server| server.resume()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_increment_counts_once_if_its_first_attempt_arrives_when_the_owner_has_no_record_of_its_id() {
    let pair = ProxiedPair::start().await;
    let path = [(HttpPut(FAULTY), HEALTHY)];
    pair.wait_until_writable("before", &path).await;

    let key = pair.keys("counter", HttpIncrement(FAULTY), HEALTHY).remove(0);
    let keys = std::slice::from_ref(&key);
    pair.proxy.set(Link::Stalled);
    pair.write(HttpIncrement(FAULTY), keys).await;

    // The frozen node cannot give up the connection on which its attempts wait.
    pair.cluster.nodes[FAULTY].sigstop();

    // A retry without the first attempt's ID leaves the owner as it is a minute later, when the ID has expired.
    let retry = pair.cluster.nodes[HEALTHY].url(&format!("/v1/keys/{key}/incr")).await;
    assert_eq!(pair.cluster.http.post(&retry, &json!(1)).await.unwrap().text(), "1");

    sleep(FAULT_DURATION - WRITE_TIMEOUT).await;
    pair.proxy.set(Link::Open);
    pair.cluster.nodes[FAULTY].sigcont();

    pair.wait_until_writable("after", &path).await;
    assert_eq!(pair.clients[HEALTHY].get(key.into()).await.unwrap().found.unwrap().value, "1");
}

/// Reads at least `count` HTTP responses, and returns whether each was a success.
async fn read_outcomes(connection: &mut TcpStream, count: usize) -> Vec<bool> {
    let mut received = Vec::new();

    loop {
        let read = tokio::time::timeout(SETTLE_LIMIT, connection.read_buf(&mut received)).await;
        assert_ne!(read.unwrap().unwrap(), 0, "the connection was closed");

        let text = String::from_utf8_lossy(&received);
        let responses: Vec<_> = text.split("HTTP/1.1 ").skip(1).filter(|rest| !rest.is_empty()).collect();
        if responses.len() >= count {
            return responses.iter().map(|response| response.starts_with('2')).collect();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipelined_write_expires_behind_slow_requests_and_a_later_one_does_not() {
    let pair = ProxiedPair::start().await;
    let put = |key: &str| format!("PUT /v1/keys/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\n1");
    let slow = put(&pair.keys("slow", HttpPut(HEALTHY), FAULTY)[0]);
    let slow_read = slow.replace("PUT", "GET").replace("content-length: 1\r\n\r\n1", "\r\n");
    let local = put(&pair.keys("late", HttpPut(HEALTHY), HEALTHY)[0]);
    let mut connection = TcpStream::connect(pair.cluster.nodes[HEALTHY].address().await).await.unwrap();

    // One write waits in the server's buffer, and one in the socket.
    pair.proxy.set(Link::Stalled);
    connection.write_all(format!("{slow}{slow_read}{local}").as_bytes()).await.unwrap();
    sleep(Duration::from_millis(200)).await;
    connection.write_all(local.as_bytes()).await.unwrap();
    assert_eq!(read_outcomes(&mut connection, 4).await, [false; 4]);

    connection.write_all(local.as_bytes()).await.unwrap();
    assert_eq!(read_outcomes(&mut connection, 1).await, [true]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_writes_expire_by_their_own_age() {
    let pair = ProxiedPair::start().await;
    let key = pair.keys("distant", HttpPut(HEALTHY), FAULTY).remove(0);
    let put = format!("PUT /v1/keys/{key} HTTP/1.1\r\nhost: localhost\r\ncontent-length: 1\r\n\r\n1");
    let address = pair.cluster.nodes[HEALTHY].address().await;
    pair.proxy.set(Link::Slow(Duration::from_millis(50)));

    let deep = async {
        let mut connection = TcpStream::connect(address).await.unwrap();
        connection.write_all(put.repeat(60).as_bytes()).await.unwrap();

        let outcomes = read_outcomes(&mut connection, 60).await;
        assert!(outcomes[0] && !outcomes[55..].contains(&true), "{outcomes:?}");
    };
    let never_empty = async {
        let mut connection = TcpStream::connect(address).await.unwrap();
        let mut answered = 0;
        let mut missing = 3;

        while answered < 65 {
            connection.write_all(put.repeat(missing).as_bytes()).await.unwrap();

            let outcomes = read_outcomes(&mut connection, 1).await;
            assert!(!outcomes.contains(&false), "after {answered} writes");
            missing = outcomes.len();
            answered += missing;
        }
    };
    tokio::join!(deep, never_empty);
}
