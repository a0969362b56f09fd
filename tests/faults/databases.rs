//! A backing database under faults: nodes are killed and frozen, and the database is restarted. Every write
//! acknowledged at *quorum* must reach the database exactly once, and a former owner must not write to it.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hyper::Method;

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::postgres::PostgresServer;
use crate::world::{FAST, SETTLE_LIMIT};

const STORE: &str = r#"
[store]
url = "URL"
prefix = "count:"
table = "counts"
key = "id"
value = "n"
mode = "MODE"
"#;
const KEYS: usize = 16;

/// Per key: the number of acknowledged increments, and the number with an unknown outcome.
type Added = Arc<Mutex<BTreeMap<usize, (i64, i64)>>>;

/// Sends increments one at a time, rotating through `urls`, until `stop` is set.
async fn keep_adding(urls: Vec<String>, (first, added): (usize, Added), stop: Arc<AtomicBool>) {
    let http = Http::with_limit(Duration::from_secs(6));
    for round in 0.. {
        if stop.load(Ordering::SeqCst) {
            return;
        }

        let key = (first + round * 4) % KEYS;
        let url = format!("{}/v1/keys/count:{key}/incr", urls[round % urls.len()]);
        let answer = http.request_with(Method::POST, &url, &[("consistency", "quorum")], None).await;

        let (sure, perhaps) = match answer {
            Ok(answer) if answer.status < 300 => (1, 0),
            // Definitely not executed.
            Ok(answer) if answer.status != 504 => (0, 0),
            _ => (0, 1),
        };

        {
            let mut added = added.lock().unwrap();
            let entry = added.entry(key).or_default();
            *entry = (entry.0 + sure, entry.1 + perhaps);
        }

        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

async fn counted_in(mode: &str) {
    let mut database = PostgresServer::start();
    database.query("create table counts(id int primary key, n bigint)");

    let folder = tempfile::tempdir().unwrap();
    let settings = database.settings(folder.path(), &STORE.replace("MODE", mode));
    let server = NatsServer::start();
    let flags = [FAST, &["--config", &settings]].concat();
    let start = |name: &str| NodeProcess::spawn(name, &server.url(), &flags);
    let mut nodes: Vec<NodeProcess> = ["node-1", "node-2", "node-3"].map(start).into();
    let mut urls = Vec::new();

    for node in &nodes {
        node.wait_ready(SETTLE_LIMIT).await;
        urls.push(node.url("").await.trim_end_matches('/').to_owned());
    }

    let added = Added::default();
    let stop = Arc::new(AtomicBool::new(false));

    // Send requests only to the first two nodes, because faults are injected into the third.
    let adding = (0..4).map(|first| keep_adding(urls[..2].to_vec(), (first, Arc::clone(&added)), Arc::clone(&stop)));
    let adding = tokio::spawn(futures::future::join_all(adding));
    tokio::time::sleep(Duration::from_secs(2)).await;
    nodes[2].kill9();
    tokio::time::sleep(Duration::from_secs(3)).await;
    nodes[2] = start("node-3");
    nodes[2].wait_ready(SETTLE_LIMIT).await;
    tokio::time::sleep(Duration::from_secs(2)).await;

    // Frozen beyond its lease, the node resumes with pending writes that other nodes have since superseded.
    nodes[2].sigstop();
    tokio::time::sleep(Duration::from_secs(3)).await;
    nodes[2].sigcont();
    database.stop();
    tokio::time::sleep(Duration::from_secs(1)).await;
    database.start_again();
    tokio::time::sleep(Duration::from_secs(1)).await;
    stop.store(true, Ordering::SeqCst);
    adding.await.unwrap();

    let http = Http::new();
    let added = added.lock().unwrap().clone();
    assert!(added.len() == KEYS && added.values().map(|(sure, _)| sure).sum::<i64>() > KEYS as i64, "{added:?}");

    for (key, (sure, perhaps)) in added {
        eventually(SETTLE_LIMIT, &format!("{mode}: count:{key} is in the table as in the cache"), || async {
            let cached = http.get(&format!("{}/v1/keys/count:{key}", urls[0])).await?.text();
            let there = database.query(&format!("select n from counts where id = {key}"));
            let number: i64 = there.parse().map_err(|_| format!("'{there}', '{cached}'"))?;
            let is_right = there == cached && (sure..=sure + perhaps).contains(&number);

            if is_right {
                Ok(())
            } else {
                Err(format!("{there} there, {cached} in the cache, added {sure}, perhaps {perhaps}"))
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_behind_reaches_the_database_exactly_once_despite_faults() {
    counted_in("write-behind").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_through_reaches_the_database_exactly_once_despite_faults() {
    counted_in("write-through").await;
}
