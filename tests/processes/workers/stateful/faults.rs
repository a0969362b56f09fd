//! Counts increments exactly while nodes and workers fail in every way. Each increment has a request ID, and is
//! retried until it has a reply.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hyper::Method;
use rustix::process::Signal;
use serde_json::json;

use super::fixture::{StatefulRing, signal_worker};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::proxy::{Link, MBIT, Proxy};
use crate::workers::fixture::{LIMIT, shows};

const INCREMENTS: u64 = 100_000;
const KEYS: u64 = 200;
const CALLERS: usize = 64;
/// The increments are released in this many equal parts, one for each fault, so that none is without load.
const PARTS: u64 = 10;
/// One in this many increments is sent again at the end.
const REPEATED_EVERY: u64 = 97;
/// After one in this many increments, its caller moves to the next node.
const NODE_CHANGED_EVERY: u64 = 200;
const INCREMENT_LIMIT: Duration = Duration::from_secs(180);
const RETRY_DELAY: Duration = Duration::from_millis(50);

#[derive(Default)]
struct Load {
    /// The HTTP addresses of the nodes, including some that are down.
    urls: RefCell<BTreeMap<String, String>>,
    released: Cell<u64>,
    started: Cell<u64>,
    /// The count in the reply to each increment.
    replies: RefCell<BTreeMap<u64, u64>>,
    retries: Cell<u64>,
}

impl Load {
    /// Like a client with a connection, a caller keeps its node until a call fails. It also changes now and then, so
    /// that nodes which return get calls again.
    async fn run_caller(&self, mut node: usize) {
        let http = Http::with_limit(Duration::from_secs(8));

        while self.started.get() < INCREMENTS {
            if self.started.get() >= self.released.get() {
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }

            let number = self.started.replace(self.started.get() + 1);
            node += usize::from(number.is_multiple_of(NODE_CHANGED_EVERY));

            let count = self.increment(&http, number, &mut node).await;
            self.replies.borrow_mut().insert(number, count);
        }
    }

    async fn increment(&self, http: &Http, number: u64, node: &mut usize) -> u64 {
        let id = format!("increment-{number}");
        let body = json!({ "key": format!("k{}", number % KEYS), "by": 1 }).to_string();
        let deadline = Instant::now() + INCREMENT_LIMIT;

        loop {
            let url = self.urls.borrow().values().cycle().nth(*node % self.urls.borrow().len()).unwrap().clone();
            let answer =
                http.request_with(Method::POST, &url, &[("Idempotency-Key", &id)], Some(body.clone().into())).await;

            match &answer {
                Ok(answer) if answer.status == 200 => return answer.json()["count"].as_u64().unwrap(),
                Ok(answer) => assert!([408, 429, 503, 504].contains(&answer.status), "{id}: {}", answer.text()),
                Err(_) => {}
            }

            assert!(Instant::now() < deadline, "{id}: {answer:?}");
            self.retries.set(self.retries.get() + 1);
            *node += 1;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Finishes the current part, and returns once the next is under way.
    async fn next_part(&self, fault: &str) {
        let part = INCREMENTS / PARTS;
        let under_way = self.released.get() + part / 10;

        self.released.set(self.released.get() + part);
        self.wait_for_replies(under_way).await;
        eprintln!("{} replies and {} retries so far; now: {fault}", self.replies.borrow().len(), self.retries.get());
    }

    async fn wait_for_replies(&self, count: u64) {
        eventually(INCREMENT_LIMIT, "the load advances", || async {
            let replies = self.replies.borrow().len() as u64;
            (replies >= count).then_some(()).ok_or(replies)
        })
        .await;
    }
}

struct Faults<'a> {
    ring: StatefulRing,
    load: &'a Load,
    proxies: BTreeMap<String, Proxy>,
}

impl Faults<'_> {
    /// Starts or restarts nodes, each behind its own proxy, and waits until the ring has settled.
    async fn start(&mut self, names: &[&str]) {
        for name in names {
            let proxy = Proxy::to(self.ring.cluster.server.port()).await;
            let data_dir = self.ring.folder_of(name).display().to_string();
            let flags =
                format!("--nats {} --consistency quorum --data-dir {data_dir} --snapshot-interval 10s", proxy.url());

            let url = self.ring.spawn(name, &flags, "node stateful.js").url("/v1/call/add").await;
            self.load.urls.borrow_mut().insert((*name).to_owned(), url);
            self.proxies.insert((*name).to_owned(), proxy);
        }

        self.ring.settled().await;
    }

    async fn inject_all(&mut self) {
        let load = self.load;

        load.next_part("a node joins").await;
        self.start(&["w4"]).await;

        load.next_part("a node drains").await;
        self.ring.cluster.take("w1").drain(LIMIT).await;
        load.urls.borrow_mut().remove("w1");
        self.ring.settled().await;

        load.next_part("a node is killed").await;
        self.ring.node("w2").kill9();
        shows(self.ring.node("w3"), "/health?scope=ring", "degraded").await;
        self.start(&["w2"]).await;

        load.next_part("a node is frozen").await;
        self.ring.node("w3").sigstop();
        load.wait_for_replies(load.released.get()).await;

        load.next_part("that node resumes").await;
        self.ring.node("w3").sigcont();
        self.ring.settled().await;

        load.next_part("a node is slowed").await;
        self.proxies["w4"].set(Link::Slow(Duration::from_millis(25)));
        self.proxies["w4"].set_bandwidth(Some(5 * MBIT));
        load.wait_for_replies(load.released.get() - INCREMENTS / PARTS / 2).await;
        self.proxies["w4"].set(Link::Open);
        self.proxies["w4"].set_bandwidth(None);

        load.next_part("every worker is killed").await;
        self.ring.cluster.nodes.iter().for_each(|node| signal_worker(node, Signal::KILL));

        load.next_part("the whole ring is killed").await;
        self.ring.cluster.nodes.iter().for_each(|node| node.signal(Signal::KILL));
        self.start(&["w4", "w2", "w3"]).await;

        load.next_part("the whole ring is stopped").await;
        self.ring.cluster.nodes.iter().for_each(|node| node.sigterm());

        for node in &self.ring.cluster.nodes {
            assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
        }

        self.start(&["w3", "w4", "w2"]).await;

        load.next_part("NATS is killed").await;
        self.ring.cluster.server.kill9();
        self.ring.cluster.server.start_again();
    }
}

#[tokio::test]
async fn increments_with_retries_are_counted_exactly_through_every_fault() {
    let load = Load::default();
    let mut faults = Faults { ring: StatefulRing::new().await, load: &load, proxies: BTreeMap::new() };
    faults.start(&["w1", "w2", "w3"]).await;

    tokio::join!(faults.inject_all(), join_all((0..CALLERS).map(|node| load.run_caller(node))));
    faults.ring.settled().await;

    let replies = load.replies.borrow().clone();
    assert_eq!(replies.len() as u64, INCREMENTS);
    assert!(load.retries.get() > 0);

    let http = Http::new();
    for number in (0..INCREMENTS).step_by(REPEATED_EVERY as usize) {
        assert_eq!(load.increment(&http, number, &mut 0).await, replies[&number], "the reply to increment {number}");
    }

    for key in 0..KEYS {
        let mut counts: Vec<u64> = (key..INCREMENTS).step_by(KEYS as usize).map(|number| replies[&number]).collect();
        counts.sort_unstable();

        assert_eq!(counts, Vec::from_iter(1..=INCREMENTS / KEYS), "the replies of k{key}");
        assert_eq!(faults.ring.state("w2", &format!("k{key}")).await, INCREMENTS / KEYS, "k{key}");
    }
}
