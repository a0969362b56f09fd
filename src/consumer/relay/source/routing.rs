//! Decides whether the ring consumes a message, and finds its key and partition.

use bytes::Bytes;

use crate::consumer::checkpoint::lane_of;
use crate::consumer::handler::StreamMessage;
use crate::consumer::key::MessageKey;
use crate::consumer::layout::without_token;
use crate::consumer::relay::queue::ReadMessage;
use crate::consumer::relay::shared::RelayContext;
use crate::consumer::relay::wire::encode_message;
use crate::types::{BinaryError, covers};

/// A message without its key gets the empty key, which its owner dead-letters or reports.
pub(super) fn route(relay: &RelayContext, mut message: StreamMessage) -> Result<ReadMessage, BinaryError> {
    let RelayContext { stream, node, .. } = relay;
    let settings = &stream.consumer.settings;

    let StreamMessage { sequence, timestamp_nanos, .. } = message;
    let skipped =
        ReadMessage { sequence, timestamp_nanos, partition: None, lane: 0, encoded: Bytes::new(), ack_subject: None };

    // In a KV bucket, a marker says that a key has expired.
    let is_marker = message.is_delete_marker() && !message.subject.starts_with("$KV.");
    let is_selected =
        settings.filters.is_empty() || settings.filters.iter().any(|filter| covers(filter, &message.subject));
    if !is_selected || is_marker || message.is_schedule() {
        return Ok(skipped);
    }

    message.key = settings.key.as_ref().unwrap_or(&MessageKey::Subject).of(&message).unwrap_or_default();
    let partition = Some(node.key_hash.partition(message.key.as_bytes(), node.partitions));

    // A message from before the stream's transform has no such token.
    if let Some(index) = stream.initial.partition_token
        && message.subject.split('.').nth(index).is_some_and(|token| token.parse::<u16>().is_ok())
    {
        message.subject = without_token(message.subject, index);
    }

    Ok(ReadMessage { partition, lane: lane_of(&message.key), encoded: encode_message(&message)?, ..skipped })
}
