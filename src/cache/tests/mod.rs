//! Tests of the cache through its service interface, on a manual clock.
//!
//! The helpers here are shared by all files. A grant named `epoch_2` is the right to own a partition in that epoch.

mod client;
mod conditions;
mod dedup;
mod eviction;
mod formats;
mod handoff;
mod local;
mod memory_reservation;
mod model;
mod near_cache;
mod operations;
mod read_modify_write;
mod replication;
mod selection;
mod watching;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::{CacheConfig, CacheService, Condition, Version};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::cache::protocol::native::{decode, encode};
use crate::service::{Form, Gate, Grant, Request, Service, ServiceError, Validity};
use crate::types::{Clock, Epoch, FencingToken, Generation, Incarnation, ManualClock, NodeName, PartitionId};

/// A cache with its own clock.
struct Node {
    cache: CacheService,
    clock: Arc<ManualClock>,
}

/// The entry that a `get` found.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReadEntry {
    value: Vec<u8>,
    version: Version,
    age_ms: u64,
    remaining_ttl_ms: Option<u64>,
}

fn node_with_memory(memory_bytes: u64) -> Node {
    let clock = Arc::new(ManualClock::default());
    let node = NodeName::new("node-1").unwrap();
    let config = CacheConfig { memory_bytes, max_value_bytes: 100_000, node };

    Node { cache: CacheService::new(config, clock.clone()), clock }
}

fn node() -> Node {
    node_with_memory(16 << 20)
}

/// A node that has restored partition 0 from a handoff, and owns it in epoch 2.
async fn successor_from(chunks: Vec<Bytes>) -> (Node, Grant) {
    let node = node();
    node.cache.restore(&grant(0, 2), chunks, Duration::ZERO).await.unwrap();

    node.owning(grant(0, 2)).await
}

pub(super) fn grant(partition: u16, epoch: u64) -> Grant {
    let token = FencingToken {
        ring: Uuid::from_u128(1),
        generation: Generation::new(1),
        epoch: Epoch::new(epoch),
        incarnation: Incarnation { start: 1, id: Uuid::from_u128(2) },
    };

    let gate = Gate::closed(Arc::new(ManualClock::default()));
    Grant::new(PartitionId::new(partition), token, Validity::new(gate))
}

fn version(epoch: u64, sequence: u64) -> Version {
    Version { epoch: Epoch::new(epoch), sequence }
}

fn request(operation: &str, key: &[u8], payload: Bytes, form: Form) -> Request {
    let key = Bytes::copy_from_slice(key);
    Request { operation: operation.to_owned(), key, payload, form, remaining: Duration::from_secs(1), once: None }
}

impl Node {
    async fn own(&self, grant: &Grant) {
        self.cache.on_own(std::slice::from_ref(grant)).await.unwrap();
    }

    async fn owning(self, grant: Grant) -> (Self, Grant) {
        self.own(&grant).await;

        (self, grant)
    }

    /// Applies the chunks of a full sync to partition 0.
    fn apply_chunks(&self, chunks: Vec<Bytes>, age: Duration) {
        for chunk in chunks {
            self.cache.copy_chunk(PartitionId::new(0), chunk, age).unwrap();
        }
    }

    fn sweep(&self, max_entries: usize) -> usize {
        self.cache.sweep(self.clock.now(), max_entries)
    }

    /// Executes a command in the binary encoding of the Rust client.
    async fn native(&self, grant: &Grant, key: &[u8], command: &Command<'_>) -> Result<Bytes, ServiceError> {
        let payload = encode(command, 0).unwrap();
        self.cache.handle(grant, request(command.name(), key, payload, Form::Native)).await
    }

    /// Executes a JSON request, as a NATS client sends it.
    async fn plain(&self, grant: &Grant, operation: &str, key: &str, body: &str) -> Result<String, ServiceError> {
        let payload = Bytes::copy_from_slice(body.as_bytes());
        let response = self.cache.handle(grant, request(operation, key.as_bytes(), payload, Form::Plain)).await?;
        Ok(String::from_utf8(response.to_vec()).unwrap())
    }

    async fn get(&self, grant: &Grant, key: &[u8]) -> Option<ReadEntry> {
        let response = self.native(grant, key, &Command::Get).await.unwrap();
        let CacheResponse::Got(found) = decode(&response).unwrap() else { panic!("not a response to get") };
        found.map(|found| ReadEntry {
            value: found.value.to_vec(),
            version: found.version,
            age_ms: found.age_ms,
            remaining_ttl_ms: found.remaining_ttl_ms,
        })
    }

    async fn set(&self, grant: &Grant, key: &[u8], value: &[u8], ttl_ms: Option<u64>) -> Version {
        self.try_set(grant, key, value, ttl_ms).await.unwrap()
    }

    async fn try_set(
        &self,
        grant: &Grant,
        key: &[u8],
        value: &[u8],
        ttl_ms: Option<u64>,
    ) -> Result<Version, ServiceError> {
        let response = self.native(grant, key, &set(value, ttl_ms)).await?;
        let CacheResponse::Stored { version, .. } = decode(&response).unwrap() else { panic!("not a response to set") };
        Ok(version)
    }

    /// Touches the key, or persists it if `ttl_ms` is `None`. Returns the resulting version.
    async fn set_ttl(&self, grant: &Grant, key: &[u8], ttl_ms: Option<u64>) -> Option<Version> {
        let condition = Condition::NONE;
        let command = match ttl_ms {
            Some(ttl_ms) => Command::Touch { ttl_ms, condition },
            None => Command::Persist { condition },
        };

        let response = self.native(grant, key, &command).await.unwrap();
        let CacheResponse::Changed(version) = decode(&response).unwrap() else { panic!("not a response to touch") };
        version
    }

    async fn delete(&self, grant: &Grant, key: &[u8]) -> (bool, Version) {
        let response = self.native(grant, key, &DELETE).await.unwrap();
        let CacheResponse::Deleted { existed, version } = decode(&response).unwrap() else {
            panic!("not a response to delete")
        };

        (existed, version)
    }
}

const DELETE: Command<'static> = Command::Delete { condition: Condition::NONE };

/// An unconditional `set` of a JSON value.
fn set(value: &[u8], ttl_ms: Option<u64>) -> Command<'_> {
    Command::Set { value, content_type: b"", ttl_ms, condition: Condition::NONE }
}

/// A JSON string of `len` bytes, including its quotes.
fn json_string(len: usize) -> Vec<u8> {
    format!("\"{}\"", "v".repeat(len - 2)).into_bytes()
}
