//! The messages with which operators read and list state. They are encoded with postcard, so fields can only be
//! appended.

use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::service::ServiceError;
use crate::state::data::partition::{KeyEntry, PartitionState};
use crate::state::data::rows::MessageId;
use crate::types::{BinaryError, PartitionId, SharedSort, Time, append_binary};

/// The size of a listed key apart from its name.
const SUMMARY_OVERHEAD_BYTES: usize = 32;

/// Everything that the ring holds for one key. See [`StateClient`](crate::state::StateClient) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyState {
    /// The state as JSON text. `None` if the key has only timers, jobs, sends or messages.
    pub state: Option<String>,
    /// The time until the key's unnamed timer fires, which is zero if it is overdue.
    pub timer: Option<Duration>,
    /// The number of committed messages that no stream has stored yet.
    pub pending_messages: u64,
}

/// One key of a listing. See [`StateClient`](crate::state::StateClient) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeySummary {
    /// The key.
    pub key: String,
    /// The size of its state as JSON text. Zero if the key has no state.
    pub state_bytes: u64,
    /// The time until its next timer fires, which is zero if it is overdue.
    pub timer: Option<Duration>,
}

/// A part of a listing. See [`StateClient`](crate::state::StateClient) for an example.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct KeyPage {
    /// In ascending order of their bytes.
    pub keys: Vec<KeySummary>,
    /// Whether more keys follow the last one.
    pub has_more: bool,
}

impl KeyPage {
    /// Adds the page of another partition. Keeps at most `limit` keys, and none beyond a gap.
    pub(in crate::state) fn merge(&mut self, other: Self, limit: usize) {
        let last_before_gap =
            |page: &Self| if page.has_more { page.keys.last().map(|last| last.key.clone()) } else { None };
        let end = last_before_gap(self).into_iter().chain(last_before_gap(&other)).min();

        self.keys.extend(other.keys);
        self.keys.retain(|summary| end.as_ref().is_none_or(|end| summary.key <= *end));
        self.keys.shared_sort_by(|left, right| left.key.cmp(&right.key));

        self.has_more = end.is_some() || self.keys.len() > limit;
        self.keys.truncate(limit);
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::state) struct ListRequest {
    pub(in crate::state) prefix: String,
    pub(in crate::state) after: Option<String>,
    pub(in crate::state) limit: usize,
}

impl ListRequest {
    /// The keys from the first one that may be listed.
    pub(in crate::state) fn range(&self) -> (Bound<&str>, Bound<&str>) {
        match &self.after {
            Some(after) if *after >= self.prefix => (Excluded(after), Unbounded),
            _ => (Included(&self.prefix), Unbounded),
        }
    }

    /// Lists at least one of the entries in `range`, if there is one, and otherwise about `max_bytes` of them at most.
    pub(in crate::state) fn page_of<'a>(
        &self,
        entries: impl Iterator<Item = (&'a str, KeyEntry)>,
        max_bytes: usize,
        now: Time,
    ) -> KeyPage {
        let mut page = KeyPage::default();
        let mut bytes = 0;

        for (key, entry) in entries.take_while(|(key, _)| key.starts_with(&self.prefix)) {
            bytes += SUMMARY_OVERHEAD_BYTES + key.len();

            if !page.keys.is_empty() && (page.keys.len() >= self.limit || bytes > max_bytes) {
                page.has_more = true;
                break;
            }

            let state_bytes = entry.state.as_deref().map_or(0, str::len) as u64;
            page.keys.push(KeySummary { key: key.to_owned(), state_bytes, timer: time_to_timer(&entry, now) });
        }

        page
    }
}

/// Asks a partition for its outgoing sends to one key.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::state) struct UndeliveredRequest {
    pub(in crate::state) to: String,
    pub(in crate::state) target: PartitionId,
    /// Leaves out later sends.
    pub(in crate::state) through: Option<MessageId>,
}

/// The positions of the first and the last of those sends, if there are any.
pub(in crate::state) type UndeliveredRange = Option<(MessageId, MessageId)>;

pub(in crate::state) fn encode(message: &impl Serialize) -> Result<Bytes, ServiceError> {
    const TYPICAL_MESSAGE_BYTES: usize = 128;

    let mut buffer = Vec::with_capacity(TYPICAL_MESSAGE_BYTES);
    append_binary(&mut buffer, message).map_err(ServiceError::internal)?;

    Ok(buffer.into())
}

pub(in crate::state) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T, ServiceError> {
    postcard::from_bytes(message).map_err(malformed)
}

/// Decodes a message and the `Option` that follows it. A message without that extension is valid too.
pub(in crate::state) fn decode_extended<T: DeserializeOwned, E: DeserializeOwned>(
    message: &[u8],
) -> Result<(T, Option<E>), ServiceError> {
    let (base, rest) = postcard::take_from_bytes(message).map_err(malformed)?;
    let extension = if rest.is_empty() { None } else { decode(rest)? };

    Ok((base, extension))
}

fn malformed(error: impl Into<BinaryError>) -> ServiceError {
    ServiceError::bad_request(format!("not a message of a stateful ring: {}", error.into()))
}

fn time_to_timer(entry: &KeyEntry, now: Time) -> Option<Duration> {
    entry.timers.earliest().map(|timer| timer.due_at.since(now))
}

pub(in crate::state) fn get(partition: &PartitionState, key: &Arc<str>, now: Time) -> Option<KeyState> {
    let entry = partition.entry(key);
    let pending_messages = partition.messages_of(key).count() as u64;

    if !partition.has_key(key) && pending_messages == 0 && partition.sends.keys().all(|other| other != key) {
        return None;
    }

    let state = entry.state.as_deref().map(str::to_owned);
    Some(KeyState { state, timer: entry.timers.unnamed_delay(now), pending_messages })
}
