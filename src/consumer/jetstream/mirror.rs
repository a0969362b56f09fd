//! Checks that a stream keeps up with the streams that it mirrors or sources. If it does not, it merely looks idle.

use serde_json::json;

use super::stream::StreamInfo;
use crate::connect::StreamClient;

/// Number of checks that skip the origin after it could not be read, as when this user has no permission.
const SKIPPED_AFTER_FAILURE: u32 = 60;

#[derive(Default)]
pub(in crate::consumer) struct OriginCheck {
    /// The last sequence of a mirror that was behind at the previous check.
    behind_at: Option<u64>,
    checks_to_skip: u32,
}

impl OriginCheck {
    /// Why messages of an origin do not reach `stream`.
    pub(in crate::consumer) async fn problem(&mut self, client: &StreamClient, stream: &StreamInfo) -> Option<String> {
        let name = &stream.name;

        for state in stream.origin_states() {
            if let Some(error) = state.error.as_ref().and_then(|error| error.description.as_ref()) {
                return Some(format!("stream {name} cannot read its origin {}: {error}", json!(state.name)));
            }
        }

        let mirror = stream.config.mirror.as_ref()?;
        let origin = &mirror.name;
        let last = stream.state.last_seq;
        let lag = stream.origin_states().next().map_or(0, |state| state.lag);

        let was_behind_at = std::mem::replace(&mut self.behind_at, (lag > 0).then_some(last));
        if lag > 0 && was_behind_at == Some(last) {
            return Some(format!("mirror {name} has stopped at sequence {last}, {lag} messages behind {origin}"));
        }

        // An origin in another account or domain has another API.
        if mirror.external.is_some() || self.checks_to_skip > 0 {
            self.checks_to_skip = self.checks_to_skip.saturating_sub(1);
            return None;
        }

        match StreamInfo::find(client, origin).await {
            Ok(Some(found)) => is_replaced(&found, stream).then(|| {
                format!(
                    "{origin} was recreated or rolled back, so its mirror {name} misses the new messages with \
                     sequences that it already had, up to {last}; recreate the mirror once the ring has no lag, or \
                     consume {origin} itself"
                )
            }),
            Ok(None) => Some(format!("{origin}, the origin of mirror {name}, does not exist")),
            Err(_) => {
                self.checks_to_skip = SKIPPED_AFTER_FAILURE;
                None
            }
        }
    }
}

/// A mirror keeps the sequences and timestamps of its origin. It must have been read first.
pub(in crate::consumer) fn is_replaced(origin: &StreamInfo, mirror: &StreamInfo) -> bool {
    let ends_earlier = origin.state.last_seq < mirror.state.last_seq;
    let both_have_messages = origin.state.messages > 0 && mirror.state.messages > 0;
    let starts_later = origin.state.first_seq <= mirror.state.first_seq
        && origin.state.first_ts.nanos() > mirror.state.first_ts.nanos();

    !origin.is_leaderless() && (ends_earlier || (both_have_messages && starts_later))
}
