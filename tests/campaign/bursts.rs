//! Bursts of plain `eventual` requests, which make the links busy: replication accumulates, and in a cluster the
//! forwarded requests share bundles.
//!
//! Failures are expected while faults are active, but no caller may get another's response. Once all is healed, every
//! replica must get the last write.

use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt, StreamExt};
use serde_json::{Value as Json, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::clients::{CACHE_RING, Endpoints};
use crate::common::http::Http;
use crate::observer::connect;

const CALLERS: u64 = 16;
const PAUSE: Duration = Duration::from_millis(500);
const REQUEST_LIMIT: Duration = Duration::from_secs(3);
/// The time for each of the final checks.
const CHECK_LIMIT: Duration = Duration::from_secs(20);
/// The number of the last burst.
const LAST: u64 = u64::MAX;

/// The running bursts.
pub struct Bursts {
    client: async_nats::Client,
    stop: CancellationToken,
    sending: JoinHandle<Vec<String>>,
}

#[derive(Default)]
struct BurstResult {
    acknowledged: u64,
    wrong: Vec<String>,
}

impl Bursts {
    pub async fn start(urls: &str) -> Self {
        let client = connect(urls).await;
        let stop = CancellationToken::new();
        let sending = tokio::spawn(send_until(client.clone(), stop.clone()));

        Self { client, stop, sending }
    }

    /// Call this once all faults are healed. Returns the violations. `cluster_urls` is set if responses are relayed.
    pub async fn finish(self, endpoints: &Endpoints, cluster_urls: Option<&str>) -> Vec<String> {
        self.stop.cancel();
        let mut wrong = self.sending.await.unwrap();

        if let Some(urls) = cluster_urls
            && !responses_share_bundles(&self.client, urls).await
        {
            wrong.push("no bundle carried two relayed responses of the bursts".to_owned());
        }

        let deadline = Instant::now() + CHECK_LIMIT;
        while burst(&self.client, LAST).await.acknowledged < CALLERS {
            if Instant::now() > deadline {
                wrong.push("the last burst failed with all healed".to_owned());
                return wrong;
            }
        }

        let endpoints = endpoints.read().unwrap().clone();
        for (name, base) in endpoints {
            if !has_last_burst(&base).await {
                wrong.push(format!("the nearest replicas of {name} lack writes of the last burst"));
            }
        }

        wrong
    }
}

async fn send_until(client: async_nats::Client, stop: CancellationToken) -> Vec<String> {
    let mut wrong = Vec::new();
    for number in 0.. {
        wrong.extend(burst(&client, number).await.wrong);

        if stop.run_until_cancelled(sleep(PAUSE)).await.is_none() {
            break;
        }
    }

    wrong
}

/// Each caller writes its own key, and reads it.
async fn burst(client: &async_nats::Client, number: u64) -> BurstResult {
    let call = async |caller: u64| {
        let key = format!("burst-{caller}");
        let set = json!({"key": key, "value": [caller, number], "consistency": "eventual"});
        let stored = request(client, "set", set).await;

        (caller, stored, request(client, "get", json!({ "key": key })).await)
    };

    let mut result = BurstResult::default();
    for (caller, stored, got) in join_all((0..CALLERS).map(call)).await {
        result.acknowledged += u64::from(stored["success"] == true);

        let is_foreign = got["found"] == true && got["value"][0] != caller;
        if is_foreign || got.get("success").is_some() || stored.get("found").is_some() {
            result.wrong.push(format!("caller {caller} of burst {number} got another's response: {stored}, {got}"));
        }
    }

    result
}

/// `null` if there is no response.
async fn request(client: &async_nats::Client, command: &str, body: Json) -> Json {
    match timeout(REQUEST_LIMIT, client.request(format!("{CACHE_RING}.{command}"), body.to_string().into())).await {
        Ok(Ok(response)) => serde_json::from_slice(&response.payload).unwrap(),
        _ => Json::Null,
    }
}

async fn responses_share_bundles(client: &async_nats::Client, urls: &str) -> bool {
    let mut bundles = connect(urls).await.subscribe("_INBOX.*.answers").await.unwrap();
    let deadline = Instant::now() + CHECK_LIMIT;

    while Instant::now() < deadline {
        burst(client, 0).await;

        while let Some(Some(bundle)) = bundles.next().now_or_never() {
            if String::from_utf8_lossy(&bundle.payload).matches(r#"{"success":true"#).count() > 1 {
                return true;
            }
        }
    }

    false
}

async fn has_last_burst(base: &str) -> bool {
    let http = Http::new();
    let deadline = Instant::now() + CHECK_LIMIT;

    for caller in 0..CALLERS {
        let url = format!("{base}/get?key=burst-{caller}&consistency=eventual&read_from=nearest");
        while !http.get(&url).await.is_ok_and(|got| got.status == 200 && got.json()["value"] == json!([caller, LAST])) {
            if Instant::now() > deadline {
                return false;
            }

            sleep(Duration::from_millis(50)).await;
        }
    }

    true
}
