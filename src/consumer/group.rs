//! Lets a key's waiting messages share one attempt, if the ring has state. Such a *group* is one turn.
//!
//! The later messages stay in the scheduler until the attempt has succeeded, so a failure has nothing to put back.

use std::sync::Arc;

use async_trait::async_trait;

use super::batch::size::BATCH_MAX_BYTES;
use super::checkpoint::LaneId;
use super::context::PartitionContext;
use super::handler::StreamMessage;
use crate::service::{BoxError, Grant};
use crate::types::Time;

/// The most messages that a handler may ask for.
pub(crate) const MESSAGES_PER_TURN_MAX: usize = 1000;
/// A message's ID, sequence and timestamp, and the names of its fields.
const FIELDS_MAX_BYTES: usize = 170;

/// A handler that can take several messages of one key at once.
#[async_trait]
pub(crate) trait GroupHandler: Send + Sync + 'static {
    /// The size of the largest group for now.
    fn messages_per_turn(&self) -> usize;

    /// Handles as many of the first messages as fit in a turn, and returns their number, which is at least 1.
    async fn handle_group(&self, grant: &Grant, messages: Arc<[StreamMessage]>) -> Result<usize, BoxError>;
}

/// `first` and the messages that wait behind it. `None` if it has to run alone.
pub(super) fn collect(
    partition: &PartitionContext,
    lane: LaneId,
    first: &StreamMessage,
) -> Option<Arc<[StreamMessage]>> {
    let declared = partition.consumer.messages_per_turn();
    if declared == 1 || first.needs_own_turn || first.key.is_empty() {
        return None;
    }

    let mut progress = partition.progress();
    let limit = progress.scheduler.group_limit(lane)?.messages().min(declared);

    // Keys whose hashes collide share a lane.
    let later = progress.scheduler.waiting(lane).take_while(|message| message.key == first.key);
    let candidates = std::iter::once(first).chain(later).take(limit);

    let count = count_fitting(candidates.clone(), BATCH_MAX_BYTES);
    let with_attempt = |message: &StreamMessage| StreamMessage { attempt: first.attempt, ..message.clone() };

    (count > 1).then(|| candidates.take(count).map(with_attempt).collect())
}

/// Lets the key's next group be larger, if this many messages have taken only a small part of the time limit.
pub(super) fn record_success(partition: &PartitionContext, lane: LaneId, messages: usize, started_at: Time) {
    if partition.consumer.is_prompt(started_at)
        && let Some(limit) = partition.progress().scheduler.group_limit(lane)
    {
        limit.on_success(messages);
    }
}

/// Gives each of the group's messages a turn and a request of its own, and makes the key's next groups smaller.
pub(super) fn split(partition: &PartitionContext, lane: LaneId, first: &mut StreamMessage, group: &[StreamMessage]) {
    let mut progress = partition.progress();

    if let Some(limit) = progress.scheduler.group_limit(lane) {
        limit.on_congestion(group.len());
    }

    let later = progress.scheduler.waiting_mut(lane).take(group.len() - 1);

    for message in std::iter::once(first).chain(later) {
        message.needs_own_turn = true;
        message.needs_own_request = true;
    }
}

/// How many of the first messages certainly fit in this much JSON. The first one always counts.
pub(crate) fn count_fitting<'a>(messages: impl Iterator<Item = &'a StreamMessage>, room_bytes: usize) -> usize {
    let mut total_bytes = 0;

    let fitting = messages.take_while(|message| {
        total_bytes += json_max_bytes(message);
        total_bytes <= room_bytes
    });

    fitting.count().max(1)
}

fn json_max_bytes(message: &StreamMessage) -> usize {
    let header_bytes: usize = message.headers.iter().map(|(name, value)| text_bytes(name) + text_bytes(value)).sum();
    let base64_bytes = message.payload.len().div_ceil(3) * 4;

    FIELDS_MAX_BYTES + text_bytes(&message.subject) + header_bytes + base64_bytes
}

/// The most that a string and its separator take in JSON.
fn text_bytes(text: &str) -> usize {
    let escaped = text.bytes().filter(|byte| matches!(byte, ..b' ' | b'"' | b'\\')).count();

    text.len() + escaped * "u0000".len() + r#""","#.len()
}
