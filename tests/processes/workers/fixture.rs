//! Starts sidecars and runs commands for the ring `billing` and the stream `ORDERS`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use async_nats::jetstream;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::common::cli::{PROGRAM, root};
use crate::common::eventually::eventually;
use crate::common::http::{Answer, Http};
use crate::common::node::NodeProcess;

pub const LIMIT: Duration = Duration::from_secs(90);
/// Starting a process is too costly to repeat at the usual rate of polling.
const COMMAND_INTERVAL: Duration = Duration::from_millis(250);

pub async fn until(what: &str, holds: impl Fn() -> bool) {
    eventually(LIMIT, what, || async { holds().then_some(()).ok_or("no") }).await;
}

pub async fn get(node: &NodeProcess, path: &str) -> Answer {
    Http::new().get(&node.url(path).await).await.unwrap()
}

/// Waits until the response contains `text`.
pub async fn shows(node: &NodeProcess, path: &str, text: &str) {
    eventually(LIMIT, text, || async {
        let body = get(node, path).await.text();
        body.contains(text).then_some(()).ok_or(body)
    })
    .await;
}

pub async fn add(node: &NodeProcess, key: &str, by: i64) -> Answer {
    Http::new().post(&node.url("/v1/call/add").await, &json!({ "key": key, "by": by })).await.unwrap()
}

pub async fn drain(node: &NodeProcess) {
    node.drain(LIMIT).await;
}

/// Waits until exactly these nodes share the partitions evenly.
pub async fn settled(nodes: &[&NodeProcess]) {
    for node in nodes {
        node.wait_ready(LIMIT).await;
        eventually(LIMIT, "the ring has settled", || async {
            let ring = get(node, "/ring").await.json();
            let partitions = ring["partitions"].as_array().unwrap();
            let serving = partitions.iter().filter(|partition| partition["state"] == "serving");
            let owned =
                Vec::from_iter(nodes.iter().map(|node| serving.clone().filter(|p| p["owner"] == *node.name).count()));
            let is_even = owned.iter().max().unwrap() - owned.iter().min().unwrap() <= 1;

            (is_even && owned.iter().sum::<usize>() == partitions.len()).then_some(()).ok_or(owned)
        })
        .await;
    }
}

pub struct WorkerRing {
    pub url: String,
    pub client: async_nats::Client,
    pub jetstream: jetstream::Context,
}

impl WorkerRing {
    pub async fn new(url: String) -> Self {
        let client = async_nats::connect(Vec::from_iter(url.split(','))).await.unwrap();
        Self { url, jetstream: jetstream::new(client.clone()), client }
    }

    /// The program with these space-separated arguments.
    pub fn command(&self, arguments: &str) -> Command {
        self.command_of(Path::new(PROGRAM), arguments)
    }

    /// Like `command`, for another release's program.
    pub fn command_of(&self, program: &Path, arguments: &str) -> Command {
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).current_dir(root().join("examples/workers"));
        command.env("NATS_RING_NATS", &self.url).env("NATS_RING_PLATFORM", "billing").env("NATS_RING_HTTP", ":0");
        command.env("NATS_RING_DEGRADED_ABOVE", "never");

        command
    }

    /// Runs a command, checks its exit code, and returns its output.
    pub async fn run(&self, arguments: &str, code: i32) -> String {
        let process = NodeProcess::spawn_command(arguments, self.command(arguments));
        assert_eq!(process.wait_exit(LIMIT).await, Some(code));
        process.log()
    }

    /// Repeats a command until `find` finds something in its output.
    async fn poll<T>(&self, arguments: &str, what: &str, find: impl Fn(&str) -> Option<T>) -> T {
        eventually(LIMIT, what, || async {
            let process = NodeProcess::spawn_command(arguments, self.command(arguments));
            process.wait_exit(LIMIT).await;

            let found = find(&process.log());
            if found.is_none() {
                tokio::time::sleep(COMMAND_INTERVAL).await;
            }

            found.ok_or_else(|| process.log())
        })
        .await
    }

    /// Repeats a command until it prints a line with `text`, and returns that line.
    pub async fn wait_for_line(&self, arguments: &str, text: &str) -> String {
        self.poll(arguments, text, |output| output.lines().find(|line| line.contains(text)).map(str::to_owned)).await
    }

    /// Repeats a command until its output has all these texts, and returns that output.
    pub async fn wait_for_output(&self, arguments: &str, texts: &[&str]) -> String {
        let find = |output: &str| texts.iter().all(|text| output.contains(text)).then(|| output.to_owned());

        self.poll(arguments, &texts.join(", "), find).await
    }

    pub async fn stream_status(&self) -> Value {
        serde_json::from_str(&self.run("stream status --json", 0).await).unwrap()
    }

    /// Waits until `stream status` has these fields.
    pub async fn wait_for_stream_status(&self, fields: Value) {
        let has_fields =
            |status: &Value| fields.as_object().unwrap().iter().all(|(name, value)| status[name] == *value);
        let find = |output: &str| serde_json::from_str(output).ok().filter(has_fields);

        self.poll("stream status --json", &fields.to_string(), find).await;
    }

    pub fn sidecar(&self, name: &str, worker: &str, flags: &str) -> NodeProcess {
        NodeProcess::spawn_command(name, self.command(&format!("sidecar --node {name} --worker {worker} {flags}")))
    }

    pub async fn api(&self, endpoint: &str, request: Value) -> Value {
        eventually(LIMIT, endpoint, || async {
            let payload = if request.is_null() { String::new() } else { request.to_string() };
            let response = self.client.request(format!("$JS.API.{endpoint}"), payload.into()).await;
            let body: Value = serde_json::from_slice(&response.map_err(|error| error.to_string())?.payload).unwrap();

            // A retry would not find the consumer.
            let has_left_folder = crate::common::nats_server::has_left_consumer_folder(endpoint, &body);

            if body["error"].is_null() || has_left_folder { Ok(body) } else { Err(body.to_string()) }
        })
        .await
    }

    /// The default subject is the name in lower case, followed by `.*`.
    pub async fn add_stream(&self, name: &str, mut config: Value) {
        config["name"] = name.into();
        config.as_object_mut().unwrap().entry("subjects").or_insert(json!([format!("{}.*", name.to_lowercase())]));
        self.api(&format!("STREAM.CREATE.{name}"), config).await;
    }

    pub async fn add_orders(&self, partitions: u16, config: Value) {
        self.add_stream("ORDERS", config).await;
        self.run(&format!("prepare-stream ORDERS --partitions {partitions}"), 0).await;
    }

    pub async fn stored_count(&self, stream: &str) -> u64 {
        self.api(&format!("STREAM.INFO.{stream}"), Value::Null).await["state"]["messages"].as_u64().unwrap()
    }

    /// Stores copies of a message without headers. It is fast, because only the last one is acknowledged.
    pub async fn publish_burst(&self, subject: &str, payload: &str, count: usize) {
        for _ in 1..count {
            self.client.publish(subject.to_owned(), payload.to_owned().into()).await.unwrap();
        }

        let last = async_nats::Request::new().payload(payload.to_owned().into()).timeout(Some(LIMIT));
        self.client.send_request(subject.to_owned(), last).await.unwrap();
    }

    /// Stores the message once, even while a server restarts.
    pub async fn publish(&self, subject: &str, payload: &str) {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("Nats-Msg-Id", uuid::Uuid::new_v4().to_string());
        eventually(LIMIT, subject, || async {
            self.jetstream
                .publish_with_headers(subject.to_owned(), headers.clone(), payload.to_owned().into())
                .await?
                .await
        })
        .await;
    }

    /// Publishes each of the numbers to each of the keys `k0`, `k1`, ….
    pub async fn publish_numbers(&self, keys: usize, numbers: std::ops::Range<u64>) {
        for number in numbers {
            join_all((0..keys).map(async |key| self.publish(&format!("orders.k{key}"), &number.to_string()).await))
                .await;
        }
    }
}

/// With `BATCH=500`, the fake and scripted workers of all tests take batches.
pub fn default_batch_size() -> usize {
    std::env::var("BATCH").map_or(0, |size| size.parse().unwrap())
}
