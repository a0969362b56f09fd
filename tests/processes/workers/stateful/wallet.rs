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
const SHORT_WINDOW: Duration = Duration::from_secs(1);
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
            let flags = format!(
                "--partitions 8 --worker-timeout 20s --consistency quorum --pass-status --data-dir {} \
                 --consume TRANSFERS --message-key json:to --publish transfers.>",
                ring.folder_of(name).display()
            );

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
        self.stop_beyond_the_duplicate_window(ring).await;

        self.wait_for_transfers().await;
        self.is_closed.set(true);
    }

    async fn stop_beyond_the_duplicate_window(&self, ring: &mut StatefulRing) {
        let window = SHORT_WINDOW.as_nanos() as u64;
        let config = json!({ "name": "TRANSFERS", "subjects": ["transfers.*"], "duplicate_window": window });
        ring.billing.api("STREAM.UPDATE.TRANSFERS", config).await;

        join_all(ring.cluster.nodes.iter().map(|node| node.drain(LIMIT))).await;

        let stopped_at = Instant::now();
        until("the window has passed", || stopped_at.elapsed() > SHORT_WINDOW * 2).await;
        self.start_nodes(ring, &["w1", "w2", "w3"]).await;
    }
}

#[tokio::test]
async fn balances_are_exact_through_exceptions_a_join_a_crash_a_deploy_and_a_long_stop() {
    require_frameworks();

    let mut ring = StatefulRing::new().await;
    let bank = Bank::default();
    ring.billing.add_stream("TRANSFERS", json!({})).await;
    bank.start_nodes(&mut ring, &["w1", "w2"]).await;

    for wallet in 0..WALLETS {
        assert!(bank.call("deposit", json!({ "key": wallet.to_string(), "amount": DEPOSIT })).await);
        bank.balances.borrow_mut()[wallet] = DEPOSIT;
    }

    tokio::join!(join_all((0..CALLERS).map(|_| bank.run_caller())), bank.inject_faults(&mut ring));

    for (wallet, balance) in bank.balances.take().into_iter().enumerate() {
        ring.wait_for_state("w1", &wallet.to_string(), json!({ "balance": balance })).await;
    }

    let stream = ring.billing.api("STREAM.INFO.TRANSFERS", serde_json::Value::Null).await;
    assert_eq!(stream["state"]["messages"], bank.transfers.get());
    assert!(bank.exceptions.get() > 0);
}
