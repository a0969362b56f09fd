//! Blocked messages stay unfinished, and skipped ones stay skipped, across an upgrade and a rollback.

use std::path::Path;

use serde_json::json;

use crate::common::cli::PROGRAM;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::release::previous_program;
use crate::workers::consumer_group::ConsumerGroup;
use crate::workers::fake_worker::FakeWorker;
use crate::workers::fixture::{LIMIT, WorkerRing, drain};

async fn start(billing: &WorkerRing, program: &Path, worker: &FakeWorker) -> NodeProcess {
    let arguments = format!("sidecar --node w1 --worker {} --consume ORDERS --partitions 2 --lease 30s", worker.url);
    let node = NodeProcess::spawn_command("w1", billing.command_of(program, &arguments));
    node.wait_ready(LIMIT).await;

    node
}

/// Each program frees the keys that its predecessor has left blocked, and leaves others blocked.
async fn pass_on_blocked_messages(billing: &WorkerRing, old: &Path) {
    /// A failing message, finished ones, and one that waits behind the first.
    const BATCH: usize = 200;

    let mut handled = Vec::new();
    let mut published = 0;

    for (program, poison, keys) in [(old, "a", 3), (Path::new(PROGRAM), "b", 3), (old, "c", 0)] {
        for key in 0..keys {
            billing.publish(&format!("orders.{poison}{key}"), poison).await;
            billing.publish_burst(&format!("orders.k{key}"), "", BATCH - 2).await;
            billing.publish(&format!("orders.{poison}{key}"), "").await;
            published += BATCH;
        }

        let worker = FakeWorker::rejecting(poison).await;
        let node = start(billing, program, &worker).await;
        let expected = published - handled.len() - 2 * keys;
        worker.accepted_sequences(expected).await;
        drain(&node).await;

        let accepted = worker.accepted_sequences(expected).await;
        assert_eq!(accepted.len(), expected);
        handled.extend(accepted);
    }

    handled.sort_unstable();
    assert_eq!(handled, Vec::from_iter(1..=published as u64));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_resumes_the_blocked_messages_of_a_stream_that_the_old_one_prepared() {
    let old = previous_program();
    let group = ConsumerGroup::unprepared(NatsServer::start(), 2, json!({})).await;

    let prepared = group.billing.command_of(&old, "prepare-stream ORDERS --partitions 2").output().unwrap();
    assert!(prepared.status.success(), "{prepared:?}");

    pass_on_blocked_messages(&group.billing, &old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_version_resumes_the_far_apart_blocked_messages_of_a_relay() {
    for retention in ["limits", "workqueue"] {
        let group = ConsumerGroup::unprepared(NatsServer::start(), 2, json!({ "retention": retention })).await;
        pass_on_blocked_messages(&group.billing, &previous_program()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn skipped_messages_stay_skipped_after_a_rollback() {
    let old = previous_program();
    let group = ConsumerGroup::unprepared(NatsServer::start(), 2, json!({})).await;
    let billing = &group.billing;
    group.publish_many("orders.k", "fail", 5).await;

    let worker = FakeWorker::rejecting("fail").await;
    let node = start(billing, Path::new(PROGRAM), &worker).await;
    billing.wait_for_stream_status(json!({ "read_through": 5 })).await;

    billing.run("stream skip --to 3", 0).await;
    billing.run("stream skip 4", 0).await;
    drain(&node).await;

    let worker = FakeWorker::start().await;
    let _node = start(billing, &old, &worker).await;
    billing.publish("orders.k", "").await;

    assert_eq!(worker.accepted_sequences(3).await, [3, 5, 6]);
}
