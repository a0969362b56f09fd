//! The wallet example: its command, its own tests, and exact balances through faults.

use std::cell::{Cell, RefCell};
use std::process::Command;
use std::time::{Duration, Instant};

use futures::future::join_all;
use hyper::Method;
use rustix::process::Signal;
use serde_json::json;

use super::examples::require_frameworks;
use super::fixture::{StatefulRing, signal_worker};
use crate::common::cli::{PROGRAM, nats_server, root};
use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::node::NodeProcess;
use crate::workers::fixture::{LIMIT, until};

const WALLETS: usize = 12;
const DEPOSIT: i64 = 1000;
const CALLERS: usize = 6;
const TRANSFERS_PER_FAULT: usize = 60;
/// Longer than every lease, hold and request timeout.
const LONG_OUTAGE: Duration = Duration::from_secs(11);
const FLAGS: &str = "--worker-timeout 20s --consistency quorum --pass-status";
const FLAKY_WALLET: &str =
    "python3 -m uvicorn --no-access-log --port $PORT --app-dir ../../tests/processes/workers/apps flaky_wallet:app";

/// A shell in the folder of the examples, with the frameworks installed.
fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(root().join("examples/workers"));
    command.env("PYTHONPATH", root().join("target/clients/frameworks")).env("PYTHONDONTWRITEBYTECODE", "1");

    command
}

#[test]
fn the_handlers_pass_their_tests_without_a_ring() {
    require_frameworks();

    let output = shell("python3 -m unittest test_wallet").output().unwrap();
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && report.contains("Ran 2 tests"), "{report}");
}

#[tokio::test]
async fn the_command_in_the_example_starts_a_ring_that_transfers() {
    require_frameworks();

    let example = std::fs::read_to_string(root().join("examples/workers/wallet.py")).unwrap();
    let arguments = example.split_once("nats-ring dev").unwrap().1.split_once("\"\"\"").unwrap().0;
    let mut command = shell(&format!("exec {PROGRAM} dev --http-from 0 --nats-port 0 {arguments}"));
    command.env("NATS_SERVER", nats_server()).env("NATS_RING_WORKER_TIMEOUT", "20s");

    let dev = NodeProcess::spawn_command("dev", command);
    let ready = dev.wait_log("is ready, with NATS on ", LIMIT).await;
    let url = ready.split("NATS on ").nth(1).unwrap().split(". Logs").next().unwrap();
    let client = async_nats::connect(url).await.unwrap();

    let assert_reply = async |operation: &str, body: &str, expected: &str| {
        eventually(LIMIT, expected, || async {
            let mut headers = async_nats::HeaderMap::new();
            headers.insert("Idempotency-Key", body);

            let subject = format!("cache-platform.{operation}");
            let response = client.request_with_headers(subject, headers, body.to_owned().into()).await;
            let reply = response.map_err(|error| error.to_string())?.payload;

            (reply == expected).then_some(()).ok_or_else(|| format!("{reply:?}"))
        })
        .await;
    };

    assert_reply("deposit", r#"{"key":"ann","amount":100}"#, r#"{"balance":100}"#).await;
    assert_reply("transfer", r#"{"key":"ann","to":"b. o*b","amount":30}"#, r#"{"balance":70}"#).await;
    assert_reply("transfer", r#"{"key":"ann","to":"bob","amount":71}"#, r#"{"detail":"insufficient funds"}"#).await;
    assert_reply("balance", r#"{"key":"b. o*b"}"#, r#"{"balance":30}"#).await;

    dev.sigint();
    assert_eq!(dev.wait_exit(LIMIT).await, Some(0));
}

/// Callers that retry each call until it has an outcome, and the balances that follow from those outcomes.
#[derive(Default)]
struct Bank {
    urls: RefCell<Vec<String>>,
    balances: RefCell<[i64; WALLETS]>,
    calls: Cell<usize>,
    transfers: Cell<usize>,
    exceptions: Cell<usize>,
    is_closed: Cell<bool>,
}

impl Bank {
    /// Returns false if the wallet lacks the funds.
    async fn call(&self, operation: &str, body: serde_json::Value) -> bool {
        let id = self.calls.replace(self.calls.get() + 1);
        let attempts = Cell::new(0);

        eventually(LIMIT * 2, "the call has an outcome", || async {
            let turn = id + attempts.replace(attempts.get() + 1);
            let url = self.urls.borrow()[turn % self.urls.borrow().len()].clone() + operation;
            let id = id.to_string();

            let headers = [("Idempotency-Key", id.as_str())];
            let http = Http::with_limit(LIMIT);
            let answer = http.request_with(Method::POST, &url, &headers, Some(body.to_string().into())).await?;

            self.exceptions.update(|count| count + usize::from(answer.status == 500));
            [200, 402].contains(&answer.status).then_some(answer.status == 200).ok_or_else(|| answer.text())
        })
        .await
    }

    async fn run_caller(&self) {
        while !self.is_closed.get() {
            let number = self.calls.get();
            let from = number % WALLETS;
            let to = (number * 7 + number / WALLETS) % WALLETS;
            let amount = 1 + (number % 97) as i64;

            if self.call("transfer", json!({ "key": from.to_string(), "to": to.to_string(), "amount": amount })).await {
                self.balances.borrow_mut()[from] -= amount;
                self.balances.borrow_mut()[to] += amount;
                self.transfers.update(|count| count + 1);
            }
        }
    }

    async fn wait_for_transfers(&self) {
        let goal = self.transfers.get() + TRANSFERS_PER_FAULT;
        until("transfers succeed", || self.transfers.get() >= goal).await;
    }

    async fn start_nodes(&self, ring: &mut StatefulRing, names: &[&str]) {
        for name in names {
            let flags = format!("--partitions 8 {FLAGS} --data-dir {}", ring.folder_of(name).display());

            ring.spawn(name, &flags, FLAKY_WALLET);
        }

        ring.settled().await;

        let urls = join_all(ring.cluster.nodes.iter().map(|node| node.url("/v1/call/"))).await;
        self.urls.replace(urls);
    }

    async fn inject_faults(&self, ring: &mut StatefulRing) {
        self.wait_for_transfers().await;
        self.start_nodes(ring, &["w3"]).await;

        self.wait_for_transfers().await;
        ring.node("w1").kill9();
        self.start_nodes(ring, &["w1"]).await;

        self.wait_for_transfers().await;
        ring.cluster.nodes.iter().for_each(|node| signal_worker(node, Signal::TERM));

        self.wait_for_transfers().await;
        join_all(ring.cluster.nodes.iter().map(|node| node.drain(LIMIT))).await;
        self.start_nodes(ring, &["w1", "w2", "w3"]).await;

        self.wait_for_transfers().await;
        self.crash_all_for_long(ring).await;

        self.wait_for_transfers().await;
        export_with_sends(ring).await;
        self.is_closed.set(true);
    }

    async fn crash_all_for_long(&self, ring: &mut StatefulRing) {
        ring.cluster.nodes.iter().for_each(|node| node.signal(Signal::STOP));
        ring.cluster.nodes.iter().for_each(NodeProcess::kill9);

        let crashed_at = Instant::now();
        until("the outage is over", || crashed_at.elapsed() > LONG_OUTAGE).await;
        self.start_nodes(ring, &["w1", "w2", "w3"]).await;
    }
}

fn backup_path(ring: &StatefulRing) -> String {
    ring.folder_of("files").join("bank.jsonl").display().to_string()
}

/// The money in an export's wallets, and in its sends.
async fn exported_money(ring: &StatefulRing, path: &str, flags: &str) -> (i64, i64) {
    ring.billing.run(&format!("export {path} {flags}"), 0).await;

    let parse = |json: &str| serde_json::from_str::<serde_json::Value>(json).unwrap();
    let records = Vec::from_iter(std::fs::read_to_string(path).unwrap().lines().map(parse));
    let balances = records.iter().filter_map(|record| record["state"]["balance"].as_i64());
    let credits = records.iter().filter_map(|record| parse(record["send"]["body"].as_str()?)["amount"].as_i64());

    (balances.sum(), credits.sum())
}

async fn export_with_sends(ring: &StatefulRing) {
    eventually(LIMIT, "an export has a send in transit", || async {
        let (in_wallets, in_sends) = exported_money(ring, &backup_path(ring), "").await;
        assert_eq!(in_wallets + in_sends, DEPOSIT * WALLETS as i64);

        (in_sends > 0).then_some(()).ok_or("none")
    })
    .await;
}

async fn restore_with_other_partitions(ring: &mut StatefulRing) {
    let path = backup_path(ring);
    assert!(ring.billing.run(&format!("import {path}"), 11).await.contains("import into a new ring"));

    ring.cluster.nodes.iter().for_each(NodeProcess::kill9);
    let node = ring.spawn("t1", "--platform target --partitions 3 --lease 10s --worker-timeout 20s", FLAKY_WALLET);
    node.wait_ready(LIMIT).await;

    for (flag, code, report) in [("", 0, "skipped 0"), ("", 0, "imported 0"), ("--overwrite", 11, "imported this file")]
    {
        assert!(ring.billing.run(&format!("import {path} --platform target {flag}"), code).await.contains(report));

        eventually(LIMIT, "all money is in the wallets", || async {
            let money = exported_money(ring, &format!("{path}.restored"), "--platform target").await;
            (money == (DEPOSIT * WALLETS as i64, 0)).then_some(()).ok_or(format!("{money:?}"))
        })
        .await;
    }
}

#[tokio::test]
async fn balances_are_exact_through_exceptions_a_join_a_crash_a_deploy_outages_and_a_restore() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    let bank = Bank::default();
    bank.start_nodes(&mut ring, &["w1", "w2"]).await;

    for wallet in 0..WALLETS {
        assert!(bank.call("deposit", json!({ "key": wallet.to_string(), "amount": DEPOSIT })).await);
        bank.balances.borrow_mut()[wallet] = DEPOSIT;
    }

    tokio::join!(join_all((0..CALLERS).map(|_| bank.run_caller())), bank.inject_faults(&mut ring));

    for (wallet, balance) in bank.balances.take().into_iter().enumerate() {
        ring.wait_for_state("w1", &wallet.to_string(), json!({ "balance": balance })).await;
    }

    assert!(bank.exceptions.get() > 0);
    restore_with_other_partitions(&mut ring).await;
}
