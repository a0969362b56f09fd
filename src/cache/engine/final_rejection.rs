//! Makes the rejection of a retry hold for all attempts of its request.
//!
//! The sender of a retry has an unanswered attempt, usually to an owner that has failed. That attempt was not executed,
//! or the retry would have found its deduplication record, but it may still arrive and succeed. The owner therefore
//! records the rejection, and tells the sender that it need not wait for the attempt.
//!
//! The record is an ordinary one with an altered fingerprint. Earlier releases replicate and persist it, and reject a
//! late attempt as a reuse of its request ID.

use super::context::CommandContext;
use super::store::CacheStore;
use crate::cache::model::consistency::replica_status;
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::{DedupKey, DedupOutcome};
use crate::cache::storage::partition::ensure_serving;
use crate::rpc::WRITE_TIMEOUT;
use crate::service::{REQUEST_ID_REUSED, ServiceError};
use crate::types::{ErrorCode, Version};

/// The rejections that are recorded, each with the bits that it flips in the fingerprint. The bits are stored data.
const RECORDED_CODES: [(ErrorCode, u64); 3] =
    [(ErrorCode::PreconditionFailed, 1), (ErrorCode::BadRequest, 2), (ErrorCode::TooLarge, 3)];

/// Returns the final form of a write's rejection, or `None` if another attempt may have been executed or may yet be.
pub(super) fn finalize(
    store: &CacheStore,
    context: &CommandContext<'_>,
    error: &ServiceError,
) -> Option<RejectedRequest> {
    let dedup_key = context.dedup_key?;
    let (mut error, version) = match error.code == REQUEST_ID_REUSED {
        true => replay(store, context, dedup_key)?,
        false => (error.clone(), record(store, context, dedup_key, &error.code)?),
    };

    error.mark_final();
    Some(RejectedRequest { error, based_on: Some(version) })
}

fn altered(dedup_key: &DedupKey, bits: u64) -> DedupKey {
    DedupKey { fingerprint: dedup_key.fingerprint ^ bits, ..*dedup_key }
}

/// The recorded rejection of this request, if there is one, and the record's version.
fn replay(store: &CacheStore, context: &CommandContext<'_>, dedup_key: &DedupKey) -> Option<(ServiceError, Version)> {
    let partition = store.partition(context.grant.partition)?;
    let data = partition.read();
    RECORDED_CODES.into_iter().find_map(|(code, bits)| {
        let (version, _) = data.dedup.look_up(&altered(dedup_key, bits)).ok()??;
        Some((ServiceError::not_executed(code, "an attempt with this request ID was already rejected"), version))
    })
}

/// Records the rejection of a retry, and returns the record's version.
fn record(store: &CacheStore, context: &CommandContext<'_>, dedup_key: &DedupKey, code: &str) -> Option<Version> {
    let grant = context.grant;
    let dedup = dedup_key.dedup;
    let (_, bits) = RECORDED_CODES.into_iter().find(|(recorded, _)| dedup.again && recorded.as_str() == code)?;

    // Without a replica, a write can reach the database and still lose its record in a crash.
    if context.backing_prefix_len.is_some() && replica_status(grant).factor < 2 {
        return None;
    }

    let partition = store.partition(grant.partition)?;
    let now = store.now();
    let mut data = partition.write();

    ensure_serving(&data, grant).ok()?;

    // A user may repeat a rejected request with the same ID, and expects a new evaluation. Give that up only if the
    // unanswered attempt may have gone to the previous owner.
    let may_predate_grant = dedup.first_sent <= data.owned_since() + WRITE_TIMEOUT;
    if !(dedup.id.is_generated() || may_predate_grant) || context.recorded_outcome(&data).ok()?.is_some() {
        return None;
    }

    let version = data.next_version(grant.epoch());
    let altered_key = altered(dedup_key, bits);
    let context = CommandContext { dedup_key: Some(&altered_key), ..*context };

    // Every release decodes this outcome, and it causes no database write.
    context.finish(&mut data, version, now, DedupOutcome::Lifetime, &Effect::NOTHING);
    Some(version)
}
