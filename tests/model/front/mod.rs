//! Sends requests through each of the cache's front ends, and translates the responses.

mod json;
mod library;
mod rest;

use nats_ring::testing::TestRing;

use crate::request::{Command, Invalidation, Outcome, Request, Value};
use crate::world::Node;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Front {
    Library,
    Rest,
    /// `/get`, `/set` and `/delete`.
    HttpJson,
    /// `<ring>.<command>`.
    NatsJson,
    /// `<ring>.key.<command>.<key>`.
    NatsKey,
    LibraryBatch,
    HttpBatch,
    NatsBatch,
    /// A read that any replica may serve.
    Replica,
    NearCache,
}

impl Front {
    pub(crate) const SINGLE: [Self; 5] = [Self::Library, Self::Rest, Self::HttpJson, Self::NatsJson, Self::NatsKey];

    pub(crate) fn is_batch(self) -> bool {
        matches!(self, Self::LibraryBatch | Self::HttpBatch | Self::NatsBatch)
    }

    /// Whether the response may come from a node other than the owner.
    pub(crate) fn is_eventual(self) -> bool {
        matches!(self, Self::Replica | Self::NearCache)
    }

    pub(crate) fn is_json(self) -> bool {
        matches!(self, Self::HttpJson | Self::NatsJson | Self::HttpBatch | Self::NatsBatch)
    }

    /// Whether the front end has a way to express the request.
    pub(crate) fn supports(self, request: &Request) -> bool {
        let Request { command, condition, .. } = *request;
        let has_misplaced_value = command == Command::Incr && request.value.is_some();
        if (has_misplaced_value && !self.is_json()) || (request.max_age_seconds.is_some() && self != Self::Rest) {
            return false;
        }

        match self {
            Self::Library => match command {
                Command::GetOrLoad | Command::GiveUp => false,
                Command::Evict => condition.is_none(),
                Command::Merge => request.ttl_ms.is_none(),
                _ => true,
            },
            Self::HttpJson => matches!(command, Command::Get | Command::Set | Command::Delete),
            Self::Rest | Self::NatsJson => true,
            Self::NatsKey => {
                !command.takes_value() || (condition.is_none() && matches!(request.value, Some(Value::Json(_))))
            }
            Self::LibraryBatch => {
                matches!(command, Command::Get | Command::Set | Command::Delete)
                    && condition.is_none()
                    && request.tags.is_empty()
            }
            Self::HttpBatch | Self::NatsBatch => command.is_batchable(),
            Self::Replica | Self::NearCache => command == Command::Get,
        }
    }

    /// Returns one outcome for each request. Only a batch has more than one request.
    pub(crate) async fn send(self, ring: &TestRing, node: &Node, requests: &[Request]) -> Vec<Outcome> {
        let request = &requests[0];
        let mut outcomes = match self {
            Self::Library => vec![library::send(&node.cache, request).await],
            Self::Rest => vec![rest::send(node, request).await],
            Self::HttpJson => vec![json::send_http(node, request).await],
            Self::NatsJson => vec![json::send_nats(ring, request).await],
            Self::NatsKey => vec![json::send_nats_key(ring, request).await],
            Self::LibraryBatch => library::send_batch(&node.cache, requests).await,
            Self::HttpBatch => json::send_http_batch(node, requests).await,
            Self::NatsBatch => json::send_nats_batch(node, requests).await,
            Self::Replica => vec![rest::read_replica(node, request).await],
            Self::NearCache => vec![library::read_near(&node.near_cache, request).await],
        };

        assert_eq!(outcomes.len(), requests.len(), "{self:?} must respond to each command");

        for (outcome, request) in outcomes.iter_mut().zip(requests) {
            if let Ok(response) = outcome
                && (request.command.removes() || request.command == Command::GiveUp)
            {
                // No entry is left whose version this could be.
                response.version = None;
            }
        }

        outcomes
    }

    pub(crate) async fn invalidate(self, node: &Node, invalidation: &Invalidation) -> Outcome {
        match self {
            Self::Rest => rest::invalidate(node, invalidation).await,
            _ => library::invalidate(&node.cache, invalidation).await,
        }
    }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}
