//! The recipes of the manual, which are in `examples/workers/recipes.py`.

use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::json;

use super::examples::require_frameworks;
use super::fixture::{PATIENT, StatefulRing};
use crate::common::event_stream::EventStream;
use crate::workers::fixture::{drain, get, shows, until};

const WORKER: &str =
    "env PAGE_ENTRIES=3 PRESENCE_SECONDS=4 SILENCE_SECONDS=3 python3 -m gunicorn --bind 127.0.0.1:$PORT recipes:app";
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// Longer than both periods of silence.
const OUTAGE: Duration = Duration::from_secs(7);

#[tokio::test]
async fn a_history_is_paged_an_absent_user_leaves_and_a_dashboard_gets_every_sale() {
    require_frameworks();
    let ring = StatefulRing::start(1, &format!("{PATIENT} --call-timeout 30s"), WORKER).await;

    for entry in 1..=10 {
        ring.call("w1", "append", &json!({ "key": "log", "entry": entry })).await;
    }

    ring.wait_for_state("w1", "log/1", json!([1, 2, 3])).await;
    ring.wait_for_state("w1", "log/2", json!([4, 5, 6])).await;
    assert_eq!(ring.state("w1", "log").await, json!({ "pages": 2, "entries": [7, 8, 9, 10] }));

    let sell = async |number: u64| {
        ring.call("w1", "sell", &json!({ "key": (number % 3).to_string(), "amount": number })).await
    };
    join_all((1..=30).map(sell)).await;
    ring.wait_for_state("w1", "dashboard", json!(465)).await;

    let mut watch = EventStream::open(&ring.node("w1").url("/v1/watch/who?key=room").await, &[]).await;
    let here = async |user| ring.call("w1", "here", &json!({ "key": "room", "user": user })).await;
    here("ann").await;

    let stay = async {
        loop {
            here("bob").await;
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    };

    tokio::select! {
        () = watch.assert_receives(r#"data: ["bob"]"#) => {}
        () = stay => {}
    }

    assert!(watch.text.contains("ann"), "{}", watch.text);
    shows(ring.node("w1"), "/v1/state/room", "not_found").await;
    assert_eq!(get(ring.node("w1"), "/v1/state/room").await.status, 404);
}

#[tokio::test]
async fn only_the_silent_device_raises_an_alarm_after_an_outage() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    for stream in ["DEVICES", "ALARMS"] {
        ring.billing.add_stream(stream, json!({})).await;
    }

    let data_dir = ring.folder_of("w1");
    let streams = "--consume DEVICES --message-key token:2 --publish devices.*,alarms.*";
    let flags = format!("--partitions 1 {PATIENT} {streams} --data-dir {}", data_dir.display());
    let client = ring.billing.client.clone();

    let beat = async {
        loop {
            client.publish("devices.alive", "".into()).await.unwrap();
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    };

    let outage = async {
        ring.spawn("w1", &flags, WORKER);
        ring.settled().await;
        ring.billing.publish("devices.silent", "{}").await;
        shows(ring.node("w1"), "/v1/state/silent", "heartbeats").await;

        drain(ring.node("w1")).await;
        let stopped_at = Instant::now();
        until("the outage is over", || stopped_at.elapsed() > OUTAGE).await;

        ring.spawn("w1", &flags, WORKER);
        ring.settled().await;
        assert_eq!(ring.stored_messages("ALARMS", 1).await, ["silent"]);
        assert_eq!(ring.state("w1", "alive").await["checks"], 0);
    };

    tokio::select! {
        () = outage => {}
        () = beat => {}
    }
}
