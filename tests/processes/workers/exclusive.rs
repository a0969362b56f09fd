//! The fault test of stream consumers, which needs the machine to itself.
//!
//! Sidecars handle 100,000 numbered messages over 1,000 keys, on three NATS servers. The check sees only the requests
//! that reach the workers, some of which take batches.

use std::cell::RefCell;
use std::collections::HashMap;

use serde_json::json;

use super::fake_worker::{FakeWorker, RequestLog};
use super::fixture::{LIMIT, WorkerRing, drain, settled, shows, until};
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsCluster;

const KEYS: usize = 1000;

#[derive(Default)]
struct OrderCheck {
    /// How many of each key's numbers have arrived.
    seen: HashMap<String, u64>,
    /// The last number of each key at each epoch.
    last: HashMap<(String, u64), u64>,
    duplicates: usize,
}

impl OrderCheck {
    fn add(&mut self, key: &str, epoch: u64, number: u64) -> Result<(), String> {
        let seen = self.seen.entry(key.to_owned()).or_default();
        let previous = self.last.insert((key.to_owned(), epoch), number);
        if number > *seen || previous.is_some_and(|previous| number != previous + 1) {
            return Err(format!("{key} at epoch {epoch}: {number} after {previous:?}, with {seen} seen"));
        }

        self.duplicates += usize::from(number < *seen);
        *seen = (*seen).max(number + 1);
        Ok(())
    }
}

#[test]
fn the_check_finds_gaps_reordering_and_duplicates() {
    let check = |deliveries: &[(u64, u64)]| {
        let mut check = OrderCheck::default();
        deliveries
            .iter()
            .try_for_each(|(epoch, number)| check.add("k", *epoch, *number))
            .ok()
            .map(|()| check.duplicates)
    };

    assert_eq!(check(&[(1, 0), (2, 1)]), Some(0));
    assert_eq!(check(&[(1, 0), (1, 1), (2, 1), (2, 2)]), Some(1));
    assert_eq!(check(&[(1, 0), (2, 2)]), None);
    assert_eq!(check(&[(1, 0), (1, 1), (2, 1), (2, 0)]), None);
}

struct Load<'a> {
    billing: &'a WorkerRing,
    log: RequestLog,
    check: RefCell<OrderCheck>,
    published: u64,
}

impl Load<'_> {
    fn distinct_messages(&self) -> u64 {
        let requests = std::mem::take(&mut *self.log.lock().unwrap());
        let mut check = self.check.borrow_mut();
        for message in requests.iter().filter(|request| request.path == "/message") {
            check
                .add(&message.headers["ring-key"], message.number("ring-epoch"), message.body.parse().unwrap())
                .unwrap();
        }

        check.seen.values().sum()
    }

    /// Runs `event` amid `rounds` messages per key. Returns the number of duplicates.
    async fn during(&mut self, rounds: u64, event: impl Future<Output = ()>) -> usize {
        let start = self.published;
        let end = self.published + rounds;
        let under_load = async {
            until("messages are flowing", || self.distinct_messages() > (start + 1) * KEYS as u64).await;
            event.await;
        };

        tokio::join!(self.billing.publish_numbers(KEYS, start..end - 1), under_load);

        // Any duplicate of a key arrives before this last message.
        self.billing.publish_numbers(KEYS, end - 1..end).await;
        until("no message is missing", || self.distinct_messages() == end * KEYS as u64).await;
        self.published = end;

        std::mem::take(&mut self.check.borrow_mut().duplicates)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_is_lost_or_reordered_and_only_crashes_and_freezes_repeat_any() {
    run_faults(false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_message_of_a_prepared_stream_is_lost_or_reordered() {
    run_faults(true).await;
}

async fn run_faults(is_prepared: bool) {
    let mut cluster = NatsCluster::start();
    let billing = WorkerRing::new(cluster.url()).await;
    let log = RequestLog::default();
    billing.add_stream("ORDERS", json!({ "num_replicas": 3 })).await;
    if is_prepared {
        billing.run("prepare-stream ORDERS", 0).await;
    }

    let workers = futures::future::join_all((0..5).map(|_| FakeWorker::logging_to(log.clone()))).await;
    workers.iter().for_each(|worker| worker.state().message_ms = 100);
    workers.iter().skip(1).step_by(2).for_each(|worker| worker.state().batch_size = 500);

    let start = |index: usize| {
        billing.sidecar(&format!("w{index}"), &workers[index].url, "--consume ORDERS --lease 6s --worker-timeout 20s")
    };
    let a = start(0);
    let b = start(1);
    let mut later = Vec::new();
    settled(&[&a, &b]).await;
    let mut load = Load { billing: &billing, log, check: RefCell::default(), published: 0 };

    let join = async {
        later.extend([start(2), start(3)]);
        settled(&[&a, &b, &later[0], &later[1]]).await;
    };
    assert_eq!(load.during(20, join).await, 0, "joins");
    assert_eq!(load.during(20, drain(&a)).await, 0, "a drain");

    let kill = async {
        b.kill9();
        settled(&[&later[0], &later[1]]).await;
    };
    let after_kill = load.during(20, kill).await;
    let freeze = async {
        later[0].sigstop();
        settled(&[&later[1]]).await;
        later[0].sigcont();
        settled(&[&later[1], &later[0]]).await;
    };
    let after_freeze = load.during(20, freeze).await;

    let leader = billing.api("STREAM.INFO.ORDERS", json!({})).await["cluster"]["leader"].as_str().unwrap().to_owned();
    let leader = cluster.server(leader[leader.len() - 1..].parse().unwrap());
    let restart = async {
        later.push(start(4));
        later[2].address().await;
        tokio::task::block_in_place(|| leader.restart());
        settled(&[&later[0], &later[1], &later[2]]).await;
    };
    assert_eq!(load.during(20, restart).await, 0, "a restart of the stream's leader during a join");

    assert_eq!(load.distinct_messages(), 100_000);
    eprintln!("duplicates: {after_kill} after the kill, {after_freeze} after the freeze");
    // A member's share of one step is over 6,000 messages, so it did not start again from its last handoff.
    assert!(after_kill < 5000 && after_freeze < 5000);
}

/// A server that learns of a consumer's deletion together with its successor drops the backlog.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interest_stream_keeps_its_old_consumer_until_every_server_has_the_new_one() {
    let mut cluster = NatsCluster::start();
    let billing = WorkerRing::new(cluster.server(0).url()).await;
    billing.add_orders(1, json!({ "num_replicas": 3, "retention": "interest" })).await;

    let workers = [FakeWorker::start().await, FakeWorker::start().await];
    let start = || {
        let flags = "--consume ORDERS --partitions 1 --lease 20s --worker-timeout 20s";
        let relayed = format!("{flags} --platform relayed --message-key subject");

        [billing.sidecar("w1", &workers[0].url, flags), billing.sidecar("w1", &workers[1].url, &relayed)]
    };
    let wait_for_state = async |field: &str, count: u64| {
        eventually(LIMIT, field, || async {
            let state = billing.api("STREAM.INFO.ORDERS", json!({})).await["state"].clone();
            (state[field] == count).then_some(()).ok_or(state)
        })
        .await;
    };

    for node in start() {
        settled(&[&node]).await;
        wait_for_state("consumer_count", 2).await;
        drain(&node).await;
    }

    cluster.server(2).stop();
    billing.publish_numbers(1, 0..3).await;

    let nodes = start();
    for node in &nodes {
        eventually(LIMIT, "the node has started", || async { node.known_address().ok_or_else(|| node.log()) }).await;
        shows(node, "/alerts", "keeps handled messages until NATS server").await;
        shows(node, "/metrics", "consumer_messages_total 3").await;
    }

    wait_for_state("consumer_count", 4).await;
    cluster.server(2).start_again();
    wait_for_state("consumer_count", 2).await;
    wait_for_state("messages", 0).await;
}
