//! The IDs of turns and of their messages.
//!
//! A restore or a rebuild repeats the turns of stream messages, timers, sends and jobs, in another partition or ring.
//! Their IDs therefore depend only on their cause. They are part of the stored format.

use serde::{Deserialize, Serialize};
use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_128;

use super::rows::{MESSAGE_ID_HEADER, OutgoingMessage};
use crate::consumer::StreamMessage;
use crate::service::Grant;
use crate::types::{Epoch, RequestId, Version};

/// No change has a version beyond these, and all but one in 2^32 hashes do.
const EPOCH_LIMIT: u64 = 1 << 52;
const SEQUENCE_LIMIT: u64 = 1 << 44;
/// How many timers in a row take their IDs from their predecessors.
const CHAIN_MAX: u128 = 8;
const CHAIN_BITS: u128 = u32::MAX as u128;
/// No send has this index in its turn.
const JOB_INDEX: u32 = u32::MAX;

/// Identifies a timer: by the change that set it, or by the ID of its turn. Both are stored as a version, so that older
/// releases can read them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct TimerIdentity(Version);

impl TimerIdentity {
    pub(in crate::state) fn set_by(change: Version) -> Self {
        Self(change)
    }

    pub(in crate::state) fn with_turn_id(id: RequestId) -> Self {
        Self(Version { epoch: Epoch::new((id.get() >> 64) as u64), sequence: id.get() as u64 })
    }

    pub(in crate::state) fn turn_id(self, grant: &Grant, name: Option<&str>) -> RequestId {
        let Version { epoch, sequence } = self.0;
        if epoch.get() >= EPOCH_LIMIT || sequence >= SEQUENCE_LIMIT {
            return RequestId::from_u128(u128::from(epoch.get()) << 64 | u128::from(sequence));
        }

        let change = format!("{}/{}/{}", grant.token.ring, grant.partition, self.0);
        RequestId::from_u128(xxh3_128(change.as_bytes()) ^ hash_of_name(name))
    }
}

fn hash_of_name(name: Option<&str>) -> u128 {
    name.map_or(0, |name| xxh3_128(name.as_bytes()))
}

/// `origin` keeps apart the rings that consume the same stream.
pub(in crate::state) fn message_turn_id(message: &StreamMessage, origin: Uuid) -> RequestId {
    let identity = [message.timestamp_nanos.to_le_bytes(), message.sequence.to_le_bytes()];

    RequestId::from_u128(xxh3_128(identity.as_flattened()) ^ origin.as_u128())
}

/// The cause of the effects of a turn for the messages from `first` to `last`. A rebuild may group them differently,
/// and other effects must then get other IDs, or their receivers would drop them as repeats.
pub(in crate::state) fn group_id(first: RequestId, last: RequestId) -> RequestId {
    if first == last {
        return last;
    }

    let identity = [first.get().to_le_bytes(), last.get().to_le_bytes()];
    RequestId::from_u128(xxh3_128(identity.as_flattened()))
}

/// The ID of a timer that this turn sets. Not for a call, whose ID may return after the deduplication window.
///
/// `None` ends a chain of timers. Otherwise a restored periodic timer would reuse old IDs, and its equal messages would
/// be dropped, for as long as the old ring had run after its export.
pub(in crate::state) fn next_timer_id(turn: RequestId, name: Option<&str>) -> Option<RequestId> {
    // The low bits have the timer's place in its chain. Those of any other turn are random.
    let place = match turn.get() & CHAIN_BITS {
        CHAIN_MAX => return None,
        previous @ 1..CHAIN_MAX => previous + 1,
        _ => 1,
    };

    let hash = xxh3_128(&turn.get().to_le_bytes()) ^ hash_of_name(name);
    Some(RequestId::from_u128(hash & !CHAIN_BITS | place))
}

/// The ID of the turn for a send. It inherits its cause's place in a chain of timers, so that a chain through sends
/// ends.
pub(in crate::state) fn send_id(cause: RequestId, index: u32, to: &str, operation: &str) -> RequestId {
    let identity = [&cause.get().to_le_bytes()[..], &index.to_le_bytes(), operation.as_bytes(), b"/", to.as_bytes()];

    RequestId::from_u128(xxh3_128(&identity.concat()) & !CHAIN_BITS | cause.get() & CHAIN_BITS)
}

/// The ID of a job that this turn starts.
pub(in crate::state) fn job_id(cause: RequestId, name: &str, operation: &str) -> RequestId {
    send_id(cause, JOB_INDEX, name, operation)
}

/// The ID of the turn for a job's result.
pub(in crate::state) fn result_turn_id(job: RequestId) -> RequestId {
    send_id(job, JOB_INDEX, "", "")
}

/// Adds a `Nats-Msg-Id` to each message that the turn of a stream message publishes.
pub(in crate::state) fn identify_by_position(turn: RequestId, messages: &mut [OutgoingMessage]) {
    for (index, message) in messages.iter_mut().enumerate() {
        message.headers.push((MESSAGE_ID_HEADER.to_owned(), format!("{turn}.{index}")));
    }
}

/// The same for a timer, a send or a job's result. After a restore, it can run later than it first did, and then publish
/// new data, which a stream must not drop.
pub(in crate::state) fn identify_by_content(turn: RequestId, key: &str, messages: &mut [OutgoingMessage]) {
    for (index, message) in messages.iter_mut().enumerate() {
        let content = RequestId::fingerprint([key.as_bytes(), message.subject.as_bytes(), &message.body], false);

        message.headers.push((MESSAGE_ID_HEADER.to_owned(), format!("{turn}.{index}.{content:x}")));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_chain_of_timers_has_eight_distinct_ids() {
        let first = next_timer_id(message_turn_id(&StreamMessage::default(), Uuid::nil()), None);
        let chain = std::iter::successors(first, |id| next_timer_id(send_id(*id, 0, "key", "tick"), None)).take(100);

        assert_eq!(BTreeSet::from_iter(chain).len(), 8);
    }

    #[test]
    fn a_repeated_timer_gives_only_an_equal_message_the_same_id() {
        let [first, equal, other] = ["1", "1", "2"].map(|body| {
            let mut messages = [OutgoingMessage { subject: "a".to_owned(), headers: Vec::new(), body: body.into() }];
            identify_by_content(RequestId::from_u128(7), "key", &mut messages);

            messages[0].own_id().map(str::to_owned)
        });

        assert!(first == equal && first != other);
    }
}
