//! Some partitions lose all their replicas while others are still served.

use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::Value;

use crate::common::http::Http;
use crate::world::{FAST, SETTLE_LIMIT, all, keys, set, three};

/// Shorter than any caller's timeout.
const AT_ONCE: Duration = Duration::from_millis(1500);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_for_lost_partitions_are_rejected_immediately_with_reason_and_remaining_time() {
    let (server, mut nodes) = three(&[FAST, &["--replicas", "2"]].concat()).await;
    set(&nodes[0], &all(), "value").await.unwrap();

    let client = async_nats::connect(server.url()).await.unwrap();
    let last = nodes.remove(2);
    nodes.iter().for_each(|node| node.kill9());

    let http = Http::with_limit(Duration::from_secs(10));
    let began = Instant::now();
    let ask = |key: &'static String| {
        let http = &http;
        let last = &last;
        async move {
            let asked = Instant::now();
            let answer = http.get(&last.url(&format!("/get?key={key}")).await).await.unwrap();
            (key, answer, asked.elapsed())
        }
    };

    // Wait until the failures are detected and the survivor takes over the partitions that it has replicas of.
    let mut refused = Vec::new();
    let mut served = 0;
    while (refused.is_empty() || served == 0) && began.elapsed() < SETTLE_LIMIT {
        let answers = join_all(keys().iter().map(ask)).await;
        served = answers.iter().filter(|(_, answer, _)| answer.status == 200).count();
        refused =
            answers.into_iter().filter(|(_, answer, _)| answer.text().contains("all replicas are lost")).collect();
    }

    assert!(!refused.is_empty() && served > 0, "{} refused, {served} served", refused.len());

    // Time a new request: the previous one may have been sent before the loss was detected.
    let (key, answer, took) = ask(refused[0].0).await;
    assert!(took < AT_ONCE, "{took:?}");
    assert_eq!(answer.status, 503, "{}", answer.text());
    assert!(answer.text().contains("the partition starts empty in "), "{}", answer.text());

    let request = client.request(format!("cache-platform.key.get.{key}"), "".into());
    let told = tokio::time::timeout(AT_ONCE, request).await.expect("an answer at once").unwrap();
    let told: Value = serde_json::from_slice(&told.payload).unwrap();
    assert_eq!(told["error"]["code"], "unavailable", "{told}");
    assert!(told["error"]["message"].as_str().unwrap().contains("all replicas are lost"), "{told}");
    assert_eq!(http.get(&last.url("/ready").await).await.unwrap().status, 200, "it serves others");
}
