//! A model of one JetStream server: the part of its API that stream consumers use. Does no I/O.
//!
//! `tests/embedded/stream_conformance` compares it with real servers. The first header of a response to a pull is the
//! message's stored subject, or the status line, because the in-memory bus can carry neither.

mod consumer;
mod message;
mod stream;

use std::collections::BTreeMap;
use std::time::SystemTime;

use nats_ring::internals::rpc::Message;
use serde_json::{Value, json};

pub(crate) use message::StoredMessage;
use message::matches_any;
pub(crate) use stream::StreamModel;

const STREAM_NOT_FOUND: u64 = 10059;

/// The error is JetStream's `err_code`.
type ApiResult = Result<Value, u64>;

#[derive(Default)]
pub(crate) struct JetStreamModel {
    pub(crate) streams: BTreeMap<String, StreamModel>,
}

impl JetStreamModel {
    /// Returns the response, if one is due at once.
    pub(crate) fn receive(&mut self, now: SystemTime, message: &Message) -> Option<Value> {
        let request = serde_json::from_slice(&message.payload).unwrap_or(Value::Null);

        let result = match Vec::from_iter(message.subject.split('.'))[..] {
            ["$JS", "ACK", stream, consumer, _, sequence, ..] => {
                self.streams.get_mut(stream)?.acknowledge(consumer, sequence.parse().unwrap());
                return None;
            }
            ["$JS", "API", "CONSUMER", "MSG", "NEXT", stream, consumer] => {
                self.streams.get_mut(stream)?.consumer(consumer).ok()?.add_pull(now, message.reply.clone()?, &request);
                return None;
            }
            ["$JS", "API", ref endpoint @ ..] => self.call(now, endpoint, request),
            _ => self.stream_storing(&message.subject)?.publish(now, message),
        };

        let error_of = |code| json!({ "error": { "err_code": code, "description": format!("error {code}") } });
        Some(result.unwrap_or_else(error_of))
    }

    /// Returns the responses to the waiting pulls.
    pub(crate) fn serve_pulls(&mut self, now: SystemTime) -> Vec<Message> {
        self.streams.values_mut().flat_map(|stream| stream.serve_pulls(now)).collect()
    }

    /// Restarts the server with an earlier copy of a stream and its consumers.
    pub(crate) fn roll_back(&mut self, mut copy: StreamModel) {
        copy.restart();
        self.streams.insert(copy.name().to_owned(), copy);
    }

    fn stream(&mut self, name: &str) -> Result<&mut StreamModel, u64> {
        self.streams.get_mut(name).ok_or(STREAM_NOT_FOUND)
    }

    fn stream_storing(&mut self, subject: &str) -> Option<&mut StreamModel> {
        self.streams.values_mut().find(|stream| matches_any(&stream.config["subjects"], subject))
    }

    fn call(&mut self, now: SystemTime, endpoint: &[&str], request: Value) -> ApiResult {
        match *endpoint {
            ["INFO"] => Ok(json!({ "limits": { "max_consumers": -1 } })),
            ["STREAM", "NAMES"] => {
                let stream = self.stream_storing(request["subject"].as_str().unwrap());
                Ok(json!({ "streams": stream.map(|stream| [stream.name()]) }))
            }
            ["STREAM", "CREATE", name] => {
                let stream = self.streams.entry(name.to_owned()).or_insert_with(|| StreamModel::new(now, request));
                Ok(stream.info(now, &Value::Null))
            }
            ["STREAM", "UPDATE", name] => {
                let stream = self.stream(name)?;
                stream.config = request;

                Ok(stream.info(now, &Value::Null))
            }
            ["STREAM", "DELETE", name] => self.streams.remove(name).map(|_| success()).ok_or(STREAM_NOT_FOUND),
            ["STREAM", "INFO", name] => Ok(self.stream(name)?.info(now, &request)),
            ["STREAM", "PURGE", name] => Ok(self.stream(name)?.purge(&request)),
            ["STREAM", "MSG", "GET", name] => self.stream(name)?.get(&request),
            ["STREAM", "MSG", "DELETE", name] => self.stream(name)?.delete(&request),
            ["CONSUMER", "NAMES", name] => Ok(self.stream(name)?.list_consumers(|info| info["name"].clone())),
            ["CONSUMER", "LIST", name] => Ok(self.stream(name)?.list_consumers(|info| info)),
            ["CONSUMER", "CREATE", name, consumer] => self.stream(name)?.write_consumer(now, consumer, &request),
            ["CONSUMER", "INFO", name, consumer] => self.stream(name)?.consumer_info(consumer),
            ["CONSUMER", "DELETE", name, consumer] => self.stream(name)?.delete_consumer(consumer),
            _ => panic!("the model lacks {endpoint:?}"),
        }
    }
}

fn success() -> Value {
    json!({ "success": true })
}
