//! The parts of the JSON encoding that front ends need without a whole command: a request's key, and a read's response.

use bytes::Bytes;

use super::command::{CacheResponse, Command, FoundEntry};
use super::json::{self, ResponseOrigin};
use crate::cache::model::replies::CacheEntry;
use crate::service::ReplicationState;
use crate::types::{NodeName, PartitionId};

/// The key in the body of any operation.
#[cfg(feature = "http")]
pub(crate) fn parse_key(operation: &str, body: &[u8]) -> Result<Bytes, crate::service::ServiceError> {
    json::RequestFields::read(operation, body)?.key(operation)
}

/// `{"found":true,"value":…,"node":…,"version":…}`. A value that is not JSON is a string, with its `content_type`
/// beside it, and `"encoding":"base64"` where it is not text.
pub(crate) fn found(entry: &CacheEntry, node: &NodeName) -> Bytes {
    let value = &entry.value[..];
    let content_type = entry.content_type.stored();
    let version = entry.version;
    let found = FoundEntry { value, content_type, version, age_ms: 0, remaining_ttl_ms: None };

    render_read(Some(found), node)
}

/// `{"found":false,"node":…}`.
pub(crate) fn not_found(node: &NodeName) -> Bytes {
    render_read(None, node)
}

fn render_read(entry: Option<FoundEntry<'_>>, node: &NodeName) -> Bytes {
    // The response to a read names neither the partition nor its replicas.
    let origin = ResponseOrigin { node, partition: PartitionId::new(0), replicas: ReplicationState::ONE };

    json::render_response(&Command::Get, &CacheResponse::Got(entry), &origin)
}
