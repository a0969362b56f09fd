//! Checks the simulation's model of JetStream against the oldest and the newest supported server. Every step of a
//! case asserts that the server and the model respond alike, and reach the same state.

#[allow(dead_code, unused_imports)] // Only the simulation looks at stored messages.
#[path = "../../sim/jetstream/mod.rs"]
mod jetstream;
mod pair;

use std::time::SystemTime;

use serde_json::{Value, json};

use crate::common::nats_server::{ServerOptions, old_server};
use pair::ServerPair;

const RETENTIONS: [&str; 3] = ["limits", "interest", "workqueue"];

macro_rules! on_both_servers {
    ($($case:ident),* $(,)?) => {$(
        mod $case {
            use super::*;

            #[tokio::test]
            async fn newest() {
                $case(&mut ServerPair::start(ServerOptions::default()).await).await;
            }

            #[tokio::test]
            async fn oldest() {
                let options = ServerOptions { program: Some(old_server("2.11.11")), ..ServerOptions::default() };
                $case(&mut ServerPair::start(options).await).await;
            }
        }
    )*};
}

on_both_servers!(
    acknowledgements_remove_the_same_messages,
    filters_pass_the_same_messages,
    purges_and_deletions_move_consumers_alike,
    a_successor_gets_the_same_messages,
    consumers_start_at_the_same_message,
    a_rollback_reuses_the_same_sequences,
    the_same_acknowledged_messages_are_discarded,
    requests_for_missing_things_fail_alike,
);

fn stream_config(mut settings: Value) -> Value {
    settings["name"] = "S".into();
    settings["subjects"] = json!(["s.*"]);

    settings
}

async fn recreate(pair: &mut ServerPair, settings: Value) {
    println!("with {settings}");

    pair.call("STREAM.DELETE.S", Value::Null).await;
    pair.call("STREAM.CREATE.S", stream_config(settings)).await;
}

async fn write_consumer(pair: &mut ServerPair, action: &str, name: &str, settings: Value) {
    let mut config = json!({ "name": name, "durable_name": name, "ack_policy": "explicit" });
    config.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());

    let request = json!({ "stream_name": "S", "action": action, "config": config });
    pair.call(&format!("CONSUMER.CREATE.S.{name}"), request).await;
}

async fn add_consumer(pair: &mut ServerPair, name: &str, settings: Value) {
    write_consumer(pair, "create", name, settings).await;
}

/// As the ring does it. Server 2.11 matches an erased message to its consumers by a subject that it has already
/// overwritten with random bytes, so about one erasure in 200 leaves `num_pending` too high.
async fn delete_message(pair: &mut ServerPair, sequence: u64) {
    pair.call("STREAM.MSG.DELETE.S", json!({ "seq": sequence, "no_erase": true })).await;
}

fn starting_at(sequence: u64) -> Value {
    json!({ "deliver_policy": "by_start_sequence", "opt_start_seq": sequence })
}

/// The pull lasts a second, so that a busy server can deliver its messages.
fn batch(messages: u64) -> Value {
    json!({ "batch": messages, "expires": 1_000_000_000 })
}

async fn acknowledgements_remove_the_same_messages(pair: &mut ServerPair) {
    for retention in RETENTIONS {
        recreate(pair, json!({ "retention": retention })).await;
        pair.publish("a").await;
        add_consumer(pair, "c", json!({ "max_ack_pending": 3 })).await;
        pair.publish("abab").await;

        let acks = pair.pull("c", batch(9)).await;
        pair.acknowledge(&acks[1..]).await;
        pair.pull("c", batch(1)).await;
        pair.acknowledge(&acks[..1]).await;
    }
}

async fn filters_pass_the_same_messages(pair: &mut ServerPair) {
    for retention in RETENTIONS {
        recreate(pair, json!({ "retention": retention })).await;
        add_consumer(pair, "c", json!({ "filter_subjects": ["s.a", "s.b"] })).await;
        pair.publish("xaxbx").await;

        let acks = pair.pull("c", batch(9)).await;
        pair.acknowledge(&acks).await;
    }
}

async fn purges_and_deletions_move_consumers_alike(pair: &mut ServerPair) {
    for retention in RETENTIONS {
        recreate(pair, json!({ "retention": retention })).await;
        add_consumer(pair, "c", json!({})).await;
        pair.publish("aaaaaababa").await;
        pair.pull("c", batch(3)).await;

        delete_message(pair, 2).await;
        delete_message(pair, 10).await;
        pair.call("STREAM.PURGE.S", json!({ "seq": 5 })).await;
        pair.call("STREAM.PURGE.S", json!({ "filter": "s.b" })).await;
        pair.pull("c", batch(9)).await;

        for sequence in [7, 9] {
            pair.call("STREAM.MSG.GET.S", json!({ "seq": sequence, "next_by_subj": ">" })).await;
        }

        pair.publish("ab").await;
        pair.call("STREAM.PURGE.S", Value::Null).await;
        pair.publish("a").await;
        pair.pull("c", batch(1)).await;
    }
}

async fn a_successor_gets_the_same_messages(pair: &mut ServerPair) {
    for retention in RETENTIONS {
        recreate(pair, json!({ "retention": retention })).await;
        add_consumer(pair, "c", json!({})).await;
        pair.publish("aaaa").await;

        let acks = pair.pull("c", batch(3)).await;
        pair.acknowledge(&acks[1..2]).await;

        add_consumer(pair, "d", json!({})).await;
        pair.call("CONSUMER.NAMES.S", Value::Null).await;
        pair.call("CONSUMER.DELETE.S.c", Value::Null).await;
        add_consumer(pair, "d", json!({})).await;
        add_consumer(pair, "d", json!({ "metadata": { "note": "1" } })).await;
        write_consumer(pair, "update", "d", json!({ "metadata": { "note": "2" } })).await;

        pair.pull("d", batch(2)).await;
        pair.call("CONSUMER.DELETE.S.d", Value::Null).await;
    }
}

async fn consumers_start_at_the_same_message(pair: &mut ServerPair) {
    let starting_now = || {
        let time = humantime::format_rfc3339_nanos(SystemTime::now()).to_string();
        json!({ "deliver_policy": "by_start_time", "opt_start_time": time })
    };

    recreate(pair, json!({ "retention": "limits" })).await;
    let mut starts = vec![starting_now()];

    for _ in 0..2 {
        pair.publish("aaa").await;
        starts.push(starting_now());
    }

    pair.call("STREAM.PURGE.S", json!({ "seq": 3 })).await;
    starts.extend([1, 4, 7].map(starting_at));

    for mut start in starts {
        start["ack_policy"] = "none".into();
        add_consumer(pair, "c", start).await;

        pair.pull("c", json!({ "batch": 1, "no_wait": true })).await;
        pair.call("CONSUMER.DELETE.S.c", Value::Null).await;
    }
}

async fn a_rollback_reuses_the_same_sequences(pair: &mut ServerPair) {
    for retention in RETENTIONS {
        recreate(pair, json!({ "retention": retention })).await;
        add_consumer(pair, "c", json!({})).await;
        pair.publish("aa").await;
        pair.pull("c", batch(1)).await;

        let backup = pair.back_up().await;
        pair.publish("aa").await;
        let acks = pair.pull("c", batch(3)).await;
        pair.acknowledge(&acks).await;

        pair.roll_back(backup).await;
        pair.publish("b").await;
        pair.acknowledge(&acks).await;
        pair.pull("c", batch(2)).await;
    }
}

async fn the_same_acknowledged_messages_are_discarded(pair: &mut ServerPair) {
    for settings in [
        json!({ "retention": "interest" }),
        json!({ "retention": "limits", "max_msgs": 2 }),
        json!({ "retention": "limits", "max_msgs_per_subject": 2 }),
    ] {
        recreate(pair, settings).await;

        for id in ["1", "2", "3", "1"] {
            pair.request("s.a", &[("Nats-Msg-Id", id)], json!(id)).await;
        }

        for last in ["2", "3"] {
            pair.request("s.b", &[("Nats-Expected-Last-Sequence", last)], json!(last)).await;
        }

        pair.call("STREAM.MSG.GET.S", json!({ "seq": 1 })).await;
        pair.call("STREAM.MSG.GET.S", json!({ "seq": 3 })).await;
        pair.call("STREAM.INFO.S", json!({ "subjects_filter": "s.a" })).await;

        pair.call("STREAM.UPDATE.S", stream_config(json!({ "retention": "limits" }))).await;
        pair.publish("aaa").await;
    }
}

async fn requests_for_missing_things_fail_alike(pair: &mut ServerPair) {
    recreate(pair, json!({ "retention": "workqueue" })).await;

    pair.call("STREAM.NAMES", json!({ "subject": "s.a" })).await;
    pair.call("STREAM.NAMES", json!({ "subject": "t.a" })).await;
    delete_message(pair, 1).await;
    pair.call("CONSUMER.INFO.S.c", Value::Null).await;
    pair.call("CONSUMER.DELETE.S.c", Value::Null).await;

    write_consumer(pair, "update", "c", json!({})).await;
    add_consumer(pair, "c", json!({ "ack_policy": "none" })).await;

    for name in ["c", "d"] {
        add_consumer(pair, name, json!({ "filter_subjects": ["s.a"] })).await;
    }
}
