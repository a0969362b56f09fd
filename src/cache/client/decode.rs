//! Decodes an owner's replies into the types of the client API.

use std::time::Duration;

use bytes::Bytes;

use crate::cache::model::content_type::ContentType;
use crate::cache::model::replies::{CacheEntry, EntryInfo, GetReply, InspectReply};
use crate::cache::protocol::command::{CacheResponse, EntryMetadata, FoundEntry};
use crate::cache::protocol::native::decode;
use crate::rpc::{CallError, Reply};
use crate::service::ServiceError;

/// Decodes a reply. A decoding failure is an unknown outcome, because the write may have been executed.
pub(crate) fn decode_response(reply: &Reply) -> Result<CacheResponse<'_>, CallError> {
    decode(&reply.payload).map_err(|ServiceError { message, .. }| undecodable(reply, &message))
}

pub(crate) fn decode_get_reply(reply: Reply) -> Result<GetReply, CallError> {
    let CacheResponse::Got(found) = decode_response(&reply)? else { return Err(unexpected(&reply)) };
    let found = found.as_ref().map(|found| cache_entry(&reply, found)).transpose()?;
    Ok(GetReply { node: reply.node, found })
}

pub(crate) fn decode_inspect_reply(reply: Reply) -> Result<InspectReply, CallError> {
    let CacheResponse::Inspected(found) = decode_response(&reply)? else { return Err(unexpected(&reply)) };

    let found = found.as_ref().map(entry_info).transpose();
    let found = found.map_err(|error| undecodable(&reply, &error.message))?;
    Ok(InspectReply { partition: reply.partition, node: reply.node, found })
}

/// Converts a found entry without copying: the result shares the reply's buffer.
pub(super) fn cache_entry(reply: &Reply, found: &FoundEntry<'_>) -> Result<CacheEntry, CallError> {
    let content_type = match found.content_type {
        [] => Ok(ContentType::JSON),
        stored => ContentType::from_stored(reply.payload.slice_ref(stored)),
    };

    Ok(CacheEntry {
        value: reply.payload.slice_ref(found.value),
        content_type: content_type.map_err(|error| undecodable(reply, &error.message))?,
        version: found.version,
        age: Duration::from_millis(found.age_ms),
        remaining_ttl: found.remaining_ttl_ms.map(Duration::from_millis),
    })
}

/// Copies a found entry out of its partition.
#[cfg(feature = "http")]
pub(super) fn copy_entry(found: &FoundEntry<'_>) -> Result<CacheEntry, ServiceError> {
    Ok(CacheEntry {
        value: Bytes::copy_from_slice(found.value),
        content_type: match found.content_type {
            [] => ContentType::JSON,
            stored => ContentType::from_stored(Bytes::copy_from_slice(stored))?,
        },
        version: found.version,
        age: Duration::from_millis(found.age_ms),
        remaining_ttl: found.remaining_ttl_ms.map(Duration::from_millis),
    })
}

fn entry_info(metadata: &EntryMetadata<'_>) -> Result<EntryInfo, ServiceError> {
    Ok(EntryInfo {
        bytes: metadata.bytes,
        content_type: ContentType::from_stored(Bytes::copy_from_slice(metadata.content_type))?,
        version: metadata.version,
        age: Duration::from_millis(metadata.age_ms),
        remaining_ttl: metadata.remaining_ttl_ms.map(Duration::from_millis),
    })
}

/// The error for a response of the wrong variant.
pub(in crate::cache) fn unexpected(reply: &Reply) -> CallError {
    undecodable(reply, "the response is for a different operation")
}

fn undecodable(reply: &Reply, cause: &str) -> CallError {
    let reason = format!("cannot decode the response from {}: {cause}", reply.node);
    CallError::Unknown { partition: reply.partition, reason }
}
