//! Throttled warnings about risks to the ring's bucket.
//!
//! A full bucket rejects lease renewals, so every node loses its lease, and some server versions lose keys on restart.
//! The checks run whenever a watch is opened or a write is rejected.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::stream::Info;

use crate::connect::key_loss_warning;
use crate::types::{BootClock, Clock, Throttle};

const WARNING_INTERVAL: Duration = Duration::from_secs(600);
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Usage, as a percentage of a limit, at which to warn.
const WARN_AT_PERCENT: u64 = 80;

/// Log throttles, shared between clones.
#[derive(Debug, Clone)]
pub(super) struct BucketWarnings {
    nearly_full: Arc<Throttle>,
    key_loss: Arc<Throttle>,
    rejected: Arc<Throttle>,
    consumer_limit: Arc<Throttle>,
}

impl Default for BucketWarnings {
    fn default() -> Self {
        let throttle = || Arc::new(Throttle::new(WARNING_INTERVAL));
        Self {
            nearly_full: throttle(),
            key_loss: throttle(),
            consumer_limit: throttle(),
            rejected: Arc::new(Throttle::new(REJECTION_LOG_INTERVAL)),
        }
    }
}

impl BucketWarnings {
    pub(super) fn check(&self, server_version: &str, stream: &Info) {
        if let Some(warning) = key_loss_warning(server_version)
            && self.key_loss.pass(BootClock.now()).is_some()
        {
            tracing::warn!("{warning}");
        }

        let bytes = LimitUsage { used: stream.state.bytes, limit: stream.config.max_bytes };
        let records = LimitUsage { used: stream.state.messages, limit: stream.config.max_messages };
        let Some(warning) = nearly_full_warning(&stream.config.name, bytes, records) else {
            return;
        };

        if self.nearly_full.pass(BootClock.now()).is_some() {
            tracing::warn!("{warning}");
        }
    }

    /// Logs why a watch cannot be opened. Its retries would otherwise go unnoticed.
    pub(super) fn on_consumer_limit(&self, explanation: &str) {
        if self.consumer_limit.pass(BootClock.now()).is_some() {
            tracing::warn!("{explanation}");
        }
    }

    /// Logs an error if a write was rejected for lack of space.
    pub(super) fn on_rejected_write(&self, stream: &str, code: ErrorCode) {
        if is_full(code) && self.rejected.pass(BootClock.now()).is_some() {
            tracing::error!("{}", bucket_full_message(stream));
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

fn bucket_full_message(stream: &str) -> String {
    format!(
        "the ring's bucket is full, so no node can renew its lease: raise the stream's limit ({}) or the account's \
         limit, or free disk space on the server",
        raise_limit_command(stream)
    )
}

/// The command that raises the size limit. `nats stream edit` accepts a bucket's stream only interactively.
fn raise_limit_command(stream: &str) -> String {
    format!("nats kv edit {} --max-bucket-size=64MiB", stream.trim_start_matches("KV_"))
}

/// Usage of one of a stream's limits.
#[derive(Clone, Copy)]
struct LimitUsage {
    used: u64,
    /// Zero or negative if there is no limit.
    limit: i64,
}

impl LimitUsage {
    /// Returns the limit if enough of it is used to warn.
    fn nearly_reached(self) -> Option<u64> {
        let limit = u64::try_from(self.limit).ok().filter(|limit| *limit > 0)?;
        (self.used.saturating_mul(100) >= limit.saturating_mul(WARN_AT_PERCENT)).then_some(limit)
    }
}

fn nearly_full_warning(stream: &str, bytes: LimitUsage, records: LimitUsage) -> Option<String> {
    let (unit, used, limit, command) = match (bytes.nearly_reached(), records.nearly_reached()) {
        (Some(limit), _) => ("bytes", bytes.used, limit, raise_limit_command(stream)),
        (None, Some(limit)) => ("records", records.used, limit, format!("nats stream edit {stream} --max-msgs=-1")),
        (None, None) => return None,
    };

    Some(format!(
        "the ring's bucket has {used} {unit} and its limit is {limit}: once it is full, no node can renew its lease; \
         run: {command}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_warns_at_80_percent_of_a_limit() {
        let usage = |used, limit| LimitUsage { used, limit };
        let warns = |bytes, records| nearly_full_warning("KV_ring-x", bytes, records).is_some();
        assert!(!warns(usage(u64::MAX, -1), usage(u64::MAX, -1)) && !warns(usage(799, 1000), usage(79, 100)));
        assert!(warns(usage(800, 1000), usage(1, -1)) && warns(usage(1, -1), usage(80, 100)));

        let warning = nearly_full_warning("KV_ring-x", usage(900, 1000), usage(1, -1)).unwrap();
        assert!(warning.contains("has 900 bytes and its limit is 1000"));
    }

    #[test]
    fn out_of_space_errors_are_distinguished_from_other_rejections() {
        assert!(is_full(ErrorCode::STREAM_STORE_FAILED) && !is_full(ErrorCode::STREAM_WRONG_LAST_SEQUENCE));
    }
}
