//! After a mirror's origin is recreated, the advice of the alerts gets all new messages handled.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::workers::consumer_group::{ConsumerGroup, on_each_server};
use crate::workers::consumer_group::{wait_for_missed, wait_for_no_faults, wait_for_stall};
use crate::workers::fixture::LIMIT;

on_each_server!(the_messages_that_a_recreated_mirror_hides_are_reported_and_replayed,);

/// With `--defaults`, the CLI ignores a mirror that is given by its name alone.
const ADD_MIRROR: &str = r#"stream add ORDERS --mirror {"name":"ORIGIN"} --defaults"#;

async fn add_origin(group: &ConsumerGroup, payload: &str, count: usize) {
    group.billing.add_stream("ORIGIN", json!({ "subjects": ["orders.*"] })).await;
    group.publish_many("orders.k", payload, count).await;
}

async fn the_messages_that_a_recreated_mirror_hides_are_reported_and_replayed(server: fn() -> NatsServer) {
    let group = ConsumerGroup::without_stream(server(), 4).await;
    add_origin(&group, "old", 10).await;
    group.billing.nats(ADD_MIRROR).await;

    let ring = group.join("a").await;
    group.handled(10).await;

    // The mirror continues at sequence 11, so the ring has seen a later time than that of the ten hidden messages.
    group.billing.api("STREAM.DELETE.ORIGIN", Value::Null).await;
    add_origin(&group, "new", 13).await;
    group.handled(13).await;

    wait_for_stall(&ring, "recreate the mirror once the ring has no lag").await;
    group.billing.nats("stream rm ORDERS --force").await;
    group.billing.nats(ADD_MIRROR).await;

    let alert = wait_for_missed(&ring, "sequences 1 to 13 may not have been handled").await;
    group.billing.follow(&alert).await;

    eventually(LIMIT, "all new messages are handled", || async {
        let new = group.handled(0).await.into_iter().filter(|message| message.payload == "new");
        let sequences = BTreeSet::from_iter(new.map(|message| message.sequence));

        (sequences.len() == 13).then_some(()).ok_or(sequences)
    })
    .await;

    wait_for_no_faults(&ring).await;
}
