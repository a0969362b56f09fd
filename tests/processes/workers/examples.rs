//! Runs the programs in `examples/workers`.

use std::cell::Cell;
use std::process::Command;

use futures::future::join_all;
use serde_json::{Value, json};

use super::fixture::{LIMIT, WorkerRing, add, drain, settled, until};
use crate::common::cli::root;
use crate::common::eventually::eventually;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::common::skip::skip;

fn free_url() -> String {
    format!("http://127.0.0.1:{}", free_ports(1)[0])
}

#[tokio::test]
async fn counts_move_between_the_python_go_and_javascript_counters_under_load() {
    let folder = tempfile::tempdir().unwrap();
    let go_counter = folder.path().join("counter").display().to_string();
    let build = Command::new("go")
        .args(["build", "-o", &go_counter, "examples/workers/counter.go"])
        .current_dir(root())
        .status();

    assert!(build.unwrap_or_else(|_| skip("go")).success());
    Command::new("node").arg("--version").output().unwrap_or_else(|_| skip("node"));

    let server = NatsServer::start();
    let billing = WorkerRing::new(server.url()).await;
    let start =
        |name, command| billing.sidecar(name, &free_url(), &format!("--lease 10s --worker-timeout 20s -- {command}"));
    let mut node = start("first", "python3 counter.py");
    let is_done = Cell::new(false);

    settled(&[&node]).await;
    let count = async |key: &str| {
        for expected in (2..).step_by(2).take_while(|_| !is_done.get()) {
            let response =
                billing.client.request("billing.add", json!({ "key": key, "by": 2 }).to_string().into()).await;
            assert_eq!(
                serde_json::from_slice::<Value>(&response.unwrap().payload).unwrap(),
                json!({ "count": expected })
            );

            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };

    let replace_workers = async {
        for (round, (name, command)) in
            (1..).zip([("go", &*go_counter), ("js", "node counter.js"), ("py", "python3 counter.py")])
        {
            let next = start(name, command);
            settled(&[&node, &next]).await;
            drain(&node).await;
            node = next;
            assert_eq!(add(&node, "by http", 1).await.json()["count"], round);

            let invalid = billing.client.request("billing.add", r#"{"key":"a","by":"x"}"#.into()).await.unwrap();
            assert!(String::from_utf8_lossy(&invalid.payload).contains("bad_request"), "{name}: {invalid:?}");
        }

        is_done.set(true);
    };

    tokio::join!(join_all(["a", "__proto__", "é ü", "a\r\nb", "%41"].map(count)), replace_workers);
}

/// Deleting the ring's JetStream consumers makes it deliver every message again. A recreated stream reuses the sequences,
/// and a backup that replaces it brings back older messages, of which only some were applied.
async fn assert_exactly_once(command: impl Fn(&WorkerRing) -> Command) {
    let server = NatsServer::start();
    let folder = tempfile::tempdir().unwrap();
    let billing = WorkerRing::new(server.url()).await;
    let path = folder.path().join("totals.db");

    billing.add_orders(64, json!({})).await;
    let database = rusqlite::Connection::open(&path).unwrap();
    let number = |query| database.query_row(query, [], |row| row.get::<_, i64>(0));

    let start = || {
        let mut command = command(&billing);
        command.env("DATABASE", &path);
        NodeProcess::spawn_command("w1", command)
    };

    let publish = async |count: usize| {
        for index in 0..count {
            billing.publish(&format!("orders.k{}", index % 10), r#"{"amount":3}"#).await;
        }
    };

    let assert_applied_and_stop = async |node: NodeProcess, count: i64| {
        until("the messages are applied", || number("SELECT count(*) FROM applied") == Ok(count)).await;
        billing.wait_for_line("status", "lag 0").await;

        node.sigint();
        assert_eq!(node.wait_exit(LIMIT).await, Some(0));
        assert_eq!(number("SELECT sum(total) FROM totals"), Ok(3 * count));
    };

    for round in 1..=2 {
        publish(10).await;
        assert_applied_and_stop(start(), 10 * round).await;

        for name in billing.api("CONSUMER.NAMES.ORDERS", Value::Null).await["consumers"].as_array().unwrap() {
            billing.api(&format!("CONSUMER.DELETE.ORDERS.{}", name.as_str().unwrap()), Value::Null).await;
        }
    }

    let backup = folder.path().join("backup").display().to_string();
    publish(10).await;
    billing.nats(&format!("backup stream ORDERS {backup} --no-progress --no-consumers")).await;

    billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    billing.add_orders(64, json!({})).await;
    publish(40).await;
    assert_applied_and_stop(start(), 60).await;

    billing.api("STREAM.DELETE.ORDERS", Value::Null).await;
    billing.nats(&format!("backup restore stream {backup} --no-progress")).await;
    assert_applied_and_stop(start(), 70).await;

    publish(1).await;
    database.execute("UPDATE owners SET epoch = 1000", []).unwrap();
    let _stale_owner = start();
    eventually(LIMIT, "the writes are fenced", || async {
        let response = billing.client.request("billing.alerts", "".into()).await.map_err(|error| error.to_string())?;
        let health = String::from_utf8_lossy(&response.payload).into_owned();
        health.contains("the partition has a later owner").then_some(()).ok_or(health)
    })
    .await;
}

#[tokio::test]
async fn the_python_consumer_applies_each_message_once() {
    let arguments =
        format!("sidecar --worker {} --consume ORDERS --worker-timeout 20s -- python3 consumer.py", free_url());
    assert_exactly_once(|billing| billing.command(&arguments)).await;
}

#[tokio::test]
async fn the_rust_consumer_applies_each_message_once() {
    assert_exactly_once(|billing| {
        let mut command = Command::new(crate::common::cli::example("consumer"));
        command.arg(&billing.url);
        command
    })
    .await;
}
