//! Keeps a redrive from pushing unhandled messages out of a stream that is at a limit.

use serde_json::json;

use crate::connect::{JetStreamError, StreamClient};
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::relay::bucket::ProgressBucket;

/// Fails unless a message of this size fits, or displaces only finished ones. `at_start` is the stream when the redrive
/// began.
pub(super) async fn check_room(
    client: &StreamClient,
    bucket: &ProgressBucket,
    at_start: &StreamInfo,
    bytes: usize,
) -> Result<(), ConsumerError> {
    if !at_start.has_size_limit() {
        return Ok(());
    }

    let stream = StreamInfo::fetch(client, &at_start.name).await?;
    let Some(limit) = stream.limit_reached_by(1, bytes) else { return Ok(()) };

    // A ring that reads by partition has no single position, so only the redriven messages are protected.
    let record = bucket.read_record().await.map_err(|error| ConsumerError::JetStream(error.to_string()))?;
    let position = record.map_or(at_start.state.last_seq + 1, |record| record.position());
    let unfinished = (stream.state.last_seq + 1).saturating_sub(position);

    // The margin allows for other publishers.
    let has_margin = stream.keeps_acked_messages() && unfinished <= stream.state.messages / 2;
    let lookup = MessageLookup { client, stream: &stream };

    if has_margin && (!stream.config.max_bytes.is_set() || frees_before(&lookup, position, 2 * bytes).await?) {
        return Ok(());
    }

    Err(ConsumerError::unsuitable(
        format!("stream {} is at its {limit}, and further letters could displace unhandled messages", stream.name),
        "repeat the command when the ring has no lag, or raise that limit",
    ))
}

/// Whether the stream can free this many bytes without discarding a message from `position` on.
async fn frees_before(lookup: &MessageLookup<'_>, position: u64, bytes: usize) -> Result<bool, JetStreamError> {
    let mut reader = lookup.open_reader(1, json!({ "headers_only": true })).await?;
    let mut freed = 0;

    let is_enough = loop {
        match reader.next().await? {
            Some(_) if freed >= bytes => break true,
            Some(head) if head.sequence >= position => break false,
            Some(head) => {
                let body_bytes = head.header("Nats-Msg-Size").and_then(|text| text.parse().ok()).unwrap_or(0);
                freed += head.subject.len() + body_bytes;
            }
            None => break true,
        }
    };

    reader.close().await;
    Ok(is_enough)
}
