//! Tags, listing, counting and invalidation over HTTP and NATS, including across a crash.

use std::time::Duration;

use serde_json::{Value, json};

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;

const READY: Duration = Duration::from_secs(30);

async fn count(http: &Http, node: &NodeProcess, query: &str) -> u64 {
    let answer = http.get(&node.url(&format!("/v1/count?{query}")).await).await.unwrap();
    answer.json()["count"].as_u64().unwrap_or_else(|| panic!("{query}: {}", answer.text()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tagged_entries_are_listed_counted_and_invalidated_and_stay_gone_when_their_owner_is_killed() {
    let server = NatsServer::start();
    let mut nodes = ["node-1", "node-2", "node-3"]
        .map(|name| NodeProcess::spawn(name, &server.url(), &["--lease", "1s", "--consistency", "quorum"]))
        .into_iter()
        .collect::<Vec<_>>();
    for node in &nodes {
        node.wait_ready(READY).await;
    }
    let http = Http::new();
    let nats = async_nats::connect(server.url()).await.unwrap();
    let set = |n: usize| json!({"command": "set", "key": format!("item-{n}"), "value": n, "tags": [format!("shelf:{}", n % 4), "item"]});
    eventually(READY, "there are copies enough", || async {
        let stored = http.post(&nodes[0].url("/v1/batch").await, &json!((0..400).map(set).collect::<Vec<_>>())).await?;
        if stored.text().contains("error") { Err(stored.text()) } else { Ok(()) }
    })
    .await;
    assert_eq!((count(&http, &nodes[1], "").await, count(&http, &nodes[1], "tag=shelf:1").await), (400, 100));
    assert_eq!(count(&http, &nodes[2], "prefix=item-39").await, 11);

    let mut keys = Vec::new();
    let mut cursor = String::new();
    loop {
        let page = http.get(&nodes[2].url(&format!("/v1/keys?limit=70{cursor}")).await).await.unwrap().json();
        keys.extend(page["keys"].as_array().unwrap().iter().map(Value::to_string));

        match page["cursor"].as_str() {
            Some(next) => cursor = format!("&cursor={next}"),
            None => break,
        }
    }
    keys.sort_unstable();
    keys.dedup();
    assert_eq!(keys.len(), 400);

    let gone = nats.request("cache-platform.invalidate", r#"{"tag":"shelf:1"}"#.into()).await.unwrap();
    assert_eq!(gone.payload, r#"{"invalidated":true}"#);
    assert_eq!((count(&http, &nodes[0], "tag=shelf:1").await, count(&http, &nodes[0], "").await), (0, 300));
    nodes.remove(0).kill9();
    let survivor = &nodes[0];
    eventually(READY, "the others have taken over", || async {
        let answer = http.get(&survivor.url("/v1/count").await).await?;
        if answer.json()["count"] == 300 { Ok(()) } else { Err(answer.text()) }
    })
    .await;
    for n in (1..400).step_by(4) {
        assert_eq!(http.get(&survivor.url(&format!("/get?key=item-{n}")).await).await.unwrap().status, 404, "item-{n}");
    }
    let refused = http.request_with(hyper::Method::DELETE, &survivor.url("/v1/keys").await, &[], None).await.unwrap();
    assert!(refused.status == 400 && refused.text().contains("invalidate: specify"), "{}", refused.text());
    let all = survivor.url("/v1/keys?all=true").await;
    assert_eq!(http.request_with(hyper::Method::DELETE, &all, &[], None).await.unwrap().status, 200);
    assert_eq!(count(&http, survivor, "").await, 0);
}
