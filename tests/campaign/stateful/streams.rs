//! The stream that the ring consumes and the one that it publishes to: creates them, feeds the first, and reads both.

use std::fmt::Display;
use std::time::Duration;

use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::stream::Config;
use async_nats::jetstream::{self, Context};
use futures::future::join_all;
use tokio_util::sync::CancellationToken;

use super::record::{Input, Output};
use super::{KEYS, LIMIT, key_index};
use crate::common::eventually::eventually;
use crate::history::History;
use crate::observer::connect;

/// The name of a stream is also the first token of its subjects. The second is the key.
pub const INPUT: &str = "input";
pub const OUTPUT: &str = "output";
const FEED_EVERY: Duration = Duration::from_millis(100);
const SUCCESSES_PER_MESSAGE: usize = 4;
/// The later messages of a burst wait for the first, and then share a turn.
const BURST_MESSAGES: usize = 3;
/// The connection has no timeout of its own, and JetStream drops requests while it has no leader.
const REQUEST_LIMIT: Duration = Duration::from_secs(3);

/// A direct connection to the servers, and the messages that it has read so far.
pub struct Streams {
    jetstream: Context,
    pub inputs: Vec<Input>,
    pub outputs: Vec<Output>,
}

impl Streams {
    pub async fn create(urls: &str) -> Self {
        let jetstream = jetstream::new(connect(urls).await);

        for name in [INPUT, OUTPUT] {
            let config = Config {
                name: name.to_owned(),
                subjects: vec![format!("{name}.*")],
                num_replicas: 3,
                duplicate_window: Duration::from_secs(3600),
                ..Config::default()
            };

            eventually(LIMIT, "the stream is created", || in_time(jetstream.create_stream(config.clone()))).await;
        }

        Self { jetstream, inputs: Vec::new(), outputs: Vec::new() }
    }

    /// Publishes a burst of messages for each key in turn, at the pace of the callers' successes, until `stop`.
    pub fn feed(&self, history: History, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        let jetstream = self.jetstream.clone();

        async move {
            let mut fed = 0;

            while stop.run_until_cancelled(tokio::time::sleep(FEED_EVERY)).await.is_some() {
                if fed * SUCCESSES_PER_MESSAGE > history.counts().ok {
                    continue;
                }

                let subject = format!("{INPUT}.{}", KEYS[fed / BURST_MESSAGES % KEYS.len()]);
                fed += BURST_MESSAGES;

                // The checker reads the stream, so it does not matter which attempts succeed.
                let publish = |_| in_time(async { jetstream.publish(subject.clone(), "{}".into()).await?.await });
                join_all((0..BURST_MESSAGES).map(publish)).await;
            }
        }
    }

    /// Reads the messages that the streams have stored since the last call.
    pub async fn catch_up(&mut self) -> Result<(), String> {
        for message in self.messages_after(INPUT, self.inputs.len()).await? {
            self.inputs.push(Input { key: key_of(&message), sequence: message.sequence });
        }

        for message in self.messages_after(OUTPUT, self.outputs.len()).await? {
            let item = serde_json::from_slice(&message.payload).map_err(|error| format!("{message:?}: {error}"))?;
            let id = message.headers.get("Nats-Msg-Id").ok_or_else(|| format!("{message:?} has no ID"))?;

            self.outputs.push(Output { key: key_of(&message), item, id: id.to_string() });
        }

        Ok(())
    }

    async fn messages_after(&self, name: &str, count: usize) -> Result<Vec<StreamMessage>, String> {
        let stream =
            in_time(self.jetstream.get_stream(name)).await.map_err(|error| format!("stream {name}: {error}"))?;
        let mut messages = Vec::new();

        for sequence in count as u64 + 1..=stream.cached_info().state.last_sequence {
            let message = in_time(stream.get_raw_message(sequence)).await;
            messages.push(message.map_err(|error| format!("message {sequence} of stream {name}: {error}"))?);
        }

        Ok(messages)
    }
}

async fn in_time<T, E: Display>(request: impl Future<Output = Result<T, E>>) -> Result<T, String> {
    let response = tokio::time::timeout(REQUEST_LIMIT, request).await.map_err(|_| "no response".to_owned())?;
    response.map_err(|error| error.to_string())
}

fn key_of(message: &StreamMessage) -> usize {
    key_index(message.subject.split_once('.').unwrap().1)
}
