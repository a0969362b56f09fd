//! Sends each request to both a real server and the model, and compares the fields that stream consumers read.

use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt;
use nats_ring::internals::rpc::Message;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::jetstream::{JetStreamModel, StreamModel};
use crate::common::nats_server::{NatsServer, ServerOptions, has_left_consumer_folder};

const LIMIT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// On a busy machine, the server can fail to create a stream just after it has deleted one. The model has no such race.
const STORE_NOT_CREATED: u64 = 10049;

const COMPARED_FIELDS: [&str; 22] = [
    "/error/err_code",
    "/stream",
    "/seq",
    "/duplicate",
    "/streams",
    "/name",
    "/config/retention",
    "/config/metadata/note",
    "/state/messages",
    "/state/first_seq",
    "/state/last_seq",
    "/state/num_deleted",
    "/state/subjects",
    "/state/consumer_count",
    "/message/subject",
    "/message/seq",
    "/message/hdrs",
    "/message/data",
    "/delivered/stream_seq",
    "/delivered/consumer_seq",
    "/num_ack_pending",
    "/num_pending",
];

/// The server omits some fields that are zero.
fn compared_part(response: &Value) -> Value {
    let count = if response["error"].is_null() { COMPARED_FIELDS.len() } else { 1 };
    let fields = COMPARED_FIELDS[..count].iter().filter_map(|path| Some((*path, response.pointer(path)?.clone())));
    let mut part = Value::from_iter(fields.filter(|(_, value)| !value.is_null() && *value != 0));

    let consumers = response["consumers"].as_array().into_iter().flatten();
    part["consumers"] =
        consumers.map(|each| if each.is_string() { each.clone() } else { compared_part(each) }).collect();

    part
}

/// The counts and sequences in the subject, without its timestamp.
fn ack_numbers(subject: &str) -> Vec<&str> {
    let mut numbers = Vec::from_iter(subject.rsplit('.').take(5));
    numbers.remove(1);

    numbers
}

/// Both have one stream, `S`, with the subjects `s.*`.
pub(super) struct ServerPair {
    server: NatsServer,
    client: async_nats::Client,
    model: JetStreamModel,
}

pub(super) struct ServerBackup(TempDir, StreamModel);

impl ServerPair {
    pub(super) async fn start(options: ServerOptions) -> Self {
        let server = NatsServer::start_with(options);
        let client = async_nats::connect(server.url()).await.unwrap();

        Self { server, client, model: JetStreamModel::default() }
    }

    /// Returns the compared parts of the server's response and of the model's.
    async fn send(&mut self, subject: &str, headers: &[(&str, &str)], body: &Value) -> [Value; 2] {
        let payload = if body.is_null() { String::new() } else { body.to_string() };
        let mut message = Message { subject: subject.to_owned(), payload: payload.into(), ..Message::default() };
        let mut header_map = async_nats::HeaderMap::new();

        for &(name, value) in headers {
            message.headers.push((name.to_owned(), value.to_owned()));
            header_map.insert(name, value);
        }

        let deadline = Instant::now() + LIMIT;
        let real = loop {
            let request =
                self.client.request_with_headers(subject.to_owned(), header_map.clone(), message.payload.clone());
            let real: Value = serde_json::from_slice(&request.await.unwrap().payload).unwrap();

            if real["error"]["err_code"] != STORE_NOT_CREATED || Instant::now() >= deadline {
                break real;
            }

            tokio::time::sleep(POLL_INTERVAL).await;
        };

        // The consumer is deleted all the same, which `expect_same_state` checks.
        let real = if has_left_consumer_folder(subject, &real) { json!({ "success": true }) } else { real };

        let modelled = self.model.receive(SystemTime::now(), &message).unwrap();

        [&real, &modelled].map(compared_part)
    }

    /// Waits until the streams and their consumers agree. The server removes messages in the background.
    async fn expect_same_state(&mut self, after: &str) {
        let deadline = Instant::now() + LIMIT;

        for subject in ["$JS.API.STREAM.INFO.S", "$JS.API.CONSUMER.LIST.S"] {
            loop {
                let [real, modelled] = self.send(subject, &[], &Value::Null).await;
                if real == modelled {
                    break;
                }

                assert!(Instant::now() < deadline, "after {after}\nserver: {real}\nmodel:  {modelled}");
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    pub(super) async fn request(&mut self, subject: &str, headers: &[(&str, &str)], body: Value) {
        let [real, modelled] = self.send(subject, headers, &body).await;
        assert!(real == modelled, "{subject} {body}\nserver: {real}\nmodel:  {modelled}");

        self.expect_same_state(&format!("{subject} {body}")).await;
    }

    pub(super) async fn call(&mut self, endpoint: &str, request: Value) {
        self.request(&format!("$JS.API.{endpoint}"), &[], request).await;
    }

    /// Publishes one message for each letter, which is the last token of its subject.
    pub(super) async fn publish(&mut self, letters: &str) {
        for letter in letters.chars() {
            self.request(&format!("s.{letter}"), &[], json!(letter)).await;
        }
    }

    /// Compares the responses to a pull, and returns the subjects on which to acknowledge them.
    pub(super) async fn pull(&mut self, consumer: &str, request: Value) -> Vec<String> {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.S.{consumer}");
        let inbox = self.client.new_inbox();
        let mut responses = self.client.subscribe(inbox.clone()).await.unwrap();
        self.client.publish_with_reply(subject.clone(), inbox.clone(), request.to_string().into()).await.unwrap();

        let pull = Message { subject, reply: Some(inbox), payload: request.to_string().into(), ..Message::default() };
        self.model.receive(SystemTime::now(), &pull);

        let mut acks = Vec::new();
        for modelled in self.model.serve_pulls(SystemTime::now() + LIMIT) {
            let real = tokio::time::timeout(LIMIT, responses.next()).await.unwrap().unwrap();

            assert_same_response(&real, &modelled);
            acks.extend(modelled.reply);
        }

        self.expect_same_state(&format!("the pull {request}")).await;
        acks
    }

    pub(super) async fn acknowledge(&mut self, subjects: &[String]) {
        for subject in subjects {
            self.client.publish(subject.clone(), "".into()).await.unwrap();
            self.model.receive(SystemTime::now(), &Message { subject: subject.clone(), ..Message::default() });

            self.expect_same_state(subject).await;
        }
    }

    pub(super) async fn back_up(&mut self) -> ServerBackup {
        self.server.stop();
        let backup = ServerBackup(self.server.copy_files(), self.model.streams["S"].clone());

        self.start_again().await;
        backup
    }

    pub(super) async fn roll_back(&mut self, ServerBackup(files, stream): ServerBackup) {
        self.server.stop();
        self.server.restore_files(files);
        self.model.roll_back(stream);

        self.start_again().await;
    }

    async fn start_again(&mut self) {
        self.server.start_again();
        self.client = async_nats::connect(self.server.url()).await.unwrap();

        self.expect_same_state("a restart").await;
    }
}

fn assert_same_response(real: &async_nats::Message, modelled: &Message) {
    let status = real.status.map(|code| format!("{code} {}", real.description.as_deref().unwrap_or_default()));

    assert_eq!(status.unwrap_or(real.subject.to_string()), modelled.headers[0].1);
    assert_eq!(real.reply.as_deref().map(ack_numbers), modelled.reply.as_deref().map(ack_numbers));
    assert_eq!(real.payload, modelled.payload);

    for (name, value) in &modelled.headers[1..] {
        assert_eq!(real.headers.as_ref().unwrap().get(name.as_str()).unwrap().as_str(), value);
    }
}
