//! The ring keeps running, with all its entries, when an operator edits its bucket between two NATS restarts.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use async_nats::jetstream::stream::Config;
use serde_json::json;

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::{NatsServer, ServerOptions, other_creation_server};
use crate::common::node::NodeProcess;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 30;
const STREAM: &str = "KV_ring-cache-platform";

async fn jetstream(server: &NatsServer) -> async_nats::jetstream::Context {
    async_nats::jetstream::new(async_nats::connect(server.url()).await.unwrap())
}

/// Changes the stream's description. Returns the creation time that the server reports.
async fn edit(server: &NatsServer, description: &str) -> String {
    let jetstream = jetstream(server).await;
    let config = jetstream.get_stream(STREAM).await.unwrap().cached_info().config.clone();
    let edited = Config { description: Some(description.to_owned()), ..config };

    jetstream.update_stream(edited).await.unwrap().created.to_string()
}

async fn wait_settled(nodes: &[NodeProcess]) {
    for node in nodes {
        node.wait_ready(LIMIT).await;
        let url = node.url("/health?scope=ring").await;
        eventually(LIMIT, "a whole ring", || async {
            let answer = Http::new().get(&url).await?;
            if answer.status == 200 { Ok(()) } else { Err(answer.text()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_survive_a_bucket_edit_between_two_nats_restarts() {
    let program = other_creation_server();
    let mut server = NatsServer::start_with(ServerOptions { program: Some(program), ..ServerOptions::default() });
    let spawn = |name| NodeProcess::spawn(name, &server.url(), &["--lease", "3s"]);
    let nodes = ["node-1", "node-2", "node-3"].map(spawn);

    wait_settled(&nodes).await;
    let http = Http::new();
    for key in 0..KEYS {
        let url = nodes[key % 3].url("/set").await;
        let set = http.post(&url, &json!({"key": format!("key-{key}"), "value": key})).await.unwrap();
        assert_eq!(set.status, 200, "{}", set.text());
    }

    let mut created = BTreeSet::new();
    for restart in ["first", "second"] {
        server.restart();
        created.insert(edit(&server, restart).await);

        let cordoned = format!(r#"{{"format":1,"cordoned":["{restart}-restart"]}}"#);
        let bucket = jetstream(&server).await.get_key_value("ring-cache-platform").await.unwrap();
        bucket.put("config", cordoned.into()).await.unwrap();

        // A node that logs this change has already checked that the bucket is the same one as before.
        for node in &nodes {
            node.wait_log(&format!("{restart}-restart"), LIMIT).await;
        }
    }

    wait_settled(&nodes).await;
    assert_eq!(created.len(), 2, "this server keeps the time of creation: the test shows nothing");

    for key in 0..KEYS {
        let url = nodes[(key + 1) % 3].url(&format!("/get?key=key-{key}")).await;
        let answer = http.get(&url).await.unwrap();
        assert_eq!((answer.status, &answer.json()["value"]), (200, &json!(key)), "key-{key}");
    }

    for node in &nodes {
        assert!(!node.log().contains("lost or rolled back; resuming"), "{}", node.log());
    }
}
