//! Keeps a redrive from pushing unhandled messages out of a stream that is at a limit.

use crate::connect::StreamClient;
use crate::consumer::error::ConsumerError;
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
    let position = record.map_or(at_start.state("last_seq") + 1, |record| record.position());
    let unfinished = (stream.state("last_seq") + 1).saturating_sub(position);

    // The margin allows for messages of different sizes, and for other publishers.
    if stream.keeps_acked_messages() && unfinished <= stream.state("messages") / 2 {
        return Ok(());
    }

    Err(ConsumerError::unsuitable(
        format!("stream {} is at its {limit}, and further letters could displace unhandled messages", stream.name),
        "repeat the command when the ring has no lag, or raise that limit",
    ))
}
