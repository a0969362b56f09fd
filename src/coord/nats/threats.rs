//! Throttled warnings about risks to the ring's bucket.
//!
//! A full bucket rejects lease renewals, so every node loses its lease, and some server versions lose keys on restart.
//! The checks run whenever a watch is opened or a write is rejected.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::stream::Info;

use crate::connect::loses_keys;
use crate::types::{BootClock, Clock, Throttle};

const SAID_EVERY: Duration = Duration::from_secs(600);
const REFUSED_EVERY: Duration = Duration::from_secs(10);
/// Usage, as a percentage of a limit, at which to warn.
const PERCENT_MAX: u64 = 80;

/// Log throttles, shared between clones.
#[derive(Debug, Clone)]
pub(super) struct Threats {
    shortage: Arc<Throttle>,
    loss: Arc<Throttle>,
    refused: Arc<Throttle>,
}

impl Default for Threats {
    fn default() -> Self {
        let said = || Arc::new(Throttle::new(SAID_EVERY));
        Self { shortage: said(), loss: said(), refused: Arc::new(Throttle::new(REFUSED_EVERY)) }
    }
}

impl Threats {
    pub(super) fn look_at(&self, server_version: &str, stream: &Info) {
        if let Some(warning) = loses_keys(server_version).filter(|_| self.loss.pass(BootClock.now()).is_some()) {
            tracing::warn!("{warning}");
        }
        let limits = (stream.config.max_bytes, stream.config.max_messages);
        let Some(warning) = shortage(&stream.config.name, limits, (stream.state.bytes, stream.state.messages)) else {
            return;
        };
        if self.shortage.pass(BootClock.now()).is_some() {
            tracing::warn!("{warning}");
        }
    }

    /// Logs an error if a write was rejected for lack of space.
    pub(super) fn refused(&self, stream: &str, code: ErrorCode) {
        if is_full(code) && self.refused.pass(BootClock.now()).is_some() {
            tracing::error!("{}", full(stream));
        }
    }
}

fn is_full(code: ErrorCode) -> bool {
    [
        ErrorCode::STREAM_STORE_FAILED,
        ErrorCode::ACCOUNT_RESOURCES_EXCEEDED,
        ErrorCode::STORAGE_RESOURCES_EXCEEDED,
        ErrorCode::INSUFFICIENT_RESOURCES,
    ]
    .contains(&code)
}

fn full(stream: &str) -> String {
    format!(
        "the ring's bucket is full, so no node can renew its lease: raise the stream's limit ({}) or the account's \
         limit, or free disk space on the server",
        more_bytes(stream)
    )
}

/// The command that raises the size limit. `nats stream edit` accepts a bucket's stream only interactively.
fn more_bytes(stream: &str) -> String {
    format!("nats kv edit {} --max-bucket-size=64MiB", stream.trim_start_matches("KV_"))
}

fn shortage(stream: &str, limits: (i64, i64), holds: (u64, u64)) -> Option<String> {
    let near = |limit: i64, holds: u64| {
        let limit = u64::try_from(limit).ok().filter(|limit| *limit > 0)?;
        (holds.saturating_mul(100) >= limit.saturating_mul(PERCENT_MAX)).then_some(limit)
    };
    let (what, holds, limit, command) = match (near(limits.0, holds.0), near(limits.1, holds.1)) {
        (Some(limit), _) => ("bytes", holds.0, limit, more_bytes(stream)),
        (None, Some(limit)) => ("records", holds.1, limit, format!("nats stream edit {stream} --max-msgs=-1")),
        (None, None) => return None,
    };
    Some(format!(
        "the ring's bucket has {holds} {what} and its limit is {limit}: once it is full, no node can renew its lease; \
         run: {command}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_told_of_once_four_fifths_of_it_are_taken() {
        let near = |limits, holds| shortage("KV_ring-x", limits, holds).is_some();
        assert!(!near((-1, -1), (u64::MAX, u64::MAX)) && !near((1000, 100), (799, 79)));
        assert!(near((1000, -1), (800, 1)) && near((-1, 100), (1, 80)));
        assert!(shortage("KV_ring-x", (1000, -1), (900, 1)).unwrap().contains("has 900 bytes and its limit is 1000"));
    }

    #[test]
    fn what_a_server_without_room_says_is_told_apart_from_other_refusals() {
        assert!(is_full(ErrorCode::STREAM_STORE_FAILED) && !is_full(ErrorCode::STREAM_WRONG_LAST_SEQUENCE));
    }
}
