//! Single-flight loading: of all callers in the ring that miss the same key, only one loads it.
//!
//! The owner grants that caller a *load permit* and makes the others wait. A permit has the form of a `Version`, and
//! the caller stores its result with that version as the condition. The write fails if the permit is no longer valid,
//! for example because the key was written meanwhile. Start at [`CacheClient::get_or_load`].

use std::time::Duration;

use bytes::Bytes;

use super::cache_client::CacheClient;
use super::decode::{cache_entry, decode_response, unexpected};
use crate::cache::model::condition::{Condition, PRECONDITION_FAILED};
use crate::cache::model::limits::LOADING;
use crate::cache::model::replies::{CacheEntry, NewEntry};
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::rpc::{CallError, WRITE_TIMEOUT};
use crate::service::ServiceError;
use crate::types::{ErrorCode, Version};

/// An error from [`CacheClient::get_or_load`].
///
/// ```no_run
/// # async fn build_report() -> std::io::Result<nats_ring::cache::NewEntry> { unimplemented!() }
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::LoadError;
///
/// match cache.get_or_load("report:7".into(), build_report).await {
///     Ok(entry) => println!("{} bytes", entry.value.len()),
///     Err(LoadError::Load(error)) => eprintln!("cannot build the report: {error}"),
///     Err(LoadError::Call(error)) => eprintln!("the cache failed: {error}"),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError<E> {
    /// The cache did not respond, or rejected the request.
    #[error(transparent)]
    Call(CallError),
    /// The loader failed. The next caller waiting for the key gets to load it.
    #[error("the value could not be loaded: {0}")]
    Load(E),
}

impl<E> From<CallError> for LoadError<E> {
    fn from(error: CallError) -> Self {
        Self::Call(error)
    }
}

/// The owner's response to a caller that wants an entry.
pub(in crate::cache) enum LoadDecision {
    Found(CacheEntry),
    /// The key is known not to exist.
    Missing,
    /// The caller must load the entry and store it under `permit`. `expiring` is the current entry, if there is one
    /// that is due for a refresh.
    Load {
        permit: Version,
        expiring: Option<CacheEntry>,
    },
}

/// A load permit. Dropping it unused releases it, so the next caller need not wait for it to expire.
pub(in crate::cache) struct LoadPermitGuard<'a> {
    client: &'a CacheClient,
    permit: Version,
    key: &'a Bytes,
    is_used: bool,
}

impl<'a> LoadPermitGuard<'a> {
    /// Wraps a granted permit.
    pub(in crate::cache) fn new(client: &'a CacheClient, permit: Version, key: &'a Bytes) -> Self {
        Self { client, permit, key, is_used: false }
    }

    /// The condition for a write under this permit.
    pub(in crate::cache) fn condition(&self) -> Condition {
        Condition::if_version(self.permit)
    }

    /// Consumes the guard without releasing the permit, which a write has used up.
    pub(in crate::cache) fn mark_used(mut self) {
        self.is_used = true;
    }

    /// Reports that the key does not exist, which suppresses loads for `ttl`.
    ///
    /// # Errors
    /// Any write error, or [`PRECONDITION_FAILED`] if the permit is no longer valid.
    pub(in crate::cache) async fn report_missing(&self, ttl: Duration) -> Result<(), CallError> {
        let command = Command::Missing { condition: self.condition(), ttl_ms: ttl.as_millis().max(1) as u64 };
        let reply = self.client.run(self.key.clone(), &command).await?;
        match decode_response(&reply)? {
            // Here `existed` means that the permit was still valid.
            CacheResponse::Deleted { existed: true, .. } => Ok(()),
            _ => Err(ServiceError::new(PRECONDITION_FAILED, "the load permit is no longer valid").into()),
        }
    }
}

impl Drop for LoadPermitGuard<'_> {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_used, tokio::runtime::Handle::try_current()) {
            let client = self.client.clone();
            let key = self.key.clone();
            let condition = self.condition();

            runtime.spawn(async move { client.run(key, &Command::GiveUp { condition }).await });
        }
    }
}

/// Returns the entry, or a permit that is valid for `permit_ttl`. A permit is also granted for an entry that expires
/// within `refresh_within`.
pub(in crate::cache) async fn get_or_acquire_permit(
    client: &CacheClient,
    key: &Bytes,
    permit_ttl: Duration,
    refresh_within: Option<Duration>,
) -> Result<LoadDecision, CallError> {
    let refresh_ms = refresh_within.map(|window| u64::try_from(window.as_millis()).unwrap_or(u64::MAX));
    let command = Command::GetOrLoad { lasts_ms: permit_ttl.as_millis() as u64, refresh_ms };

    // Wait long enough to get the next permit if the current loader hangs.
    let max_wait = WRITE_TIMEOUT + permit_ttl;
    let reply = match client.call(key.clone(), &command, WRITE_TIMEOUT).await {
        Err(CallError::Service(error)) if error.code == LOADING => {
            client.retry_while_loading(key.clone(), &command, max_wait, error).await?
        }
        reply => reply?,
    };

    match decode_response(&reply)? {
        CacheResponse::Got(Some(found)) => Ok(LoadDecision::Found(cache_entry(&reply, &found)?)),
        CacheResponse::Got(None) => Ok(LoadDecision::Missing),
        CacheResponse::Permitted { permit, old, .. } => {
            let expiring = old.map(|found| cache_entry(&reply, &found)).transpose()?;
            Ok(LoadDecision::Load { permit, expiring })
        }
        _ => Err(unexpected(&reply)),
    }
}

/// Calls `load` and stores its result. The permit is released if that fails or is cancelled.
pub(super) async fn load_with_permit<E, F>(
    client: &CacheClient,
    permit: Version,
    key: Bytes,
    load: impl FnOnce() -> F,
) -> Result<CacheEntry, LoadError<E>>
where
    F: Future<Output = Result<NewEntry, E>>,
{
    let guard = LoadPermitGuard::new(client, permit, &key);
    let new_entry = load().await.map_err(LoadError::Load)?;
    Ok(store_loaded(client, guard, new_entry).await?)
}

/// Stores a loaded value under the permit. If the permit is no longer valid, returns the current entry instead or, if
/// there is none, the loaded value with the permit as its version.
pub(super) async fn store_loaded(
    client: &CacheClient,
    guard: LoadPermitGuard<'_>,
    new_entry: NewEntry,
) -> Result<CacheEntry, CallError> {
    let key = guard.key;
    let permit = guard.permit;
    let NewEntry { value, content_type, ttl } = new_entry.clone();

    let version = match client.put(key.clone(), new_entry, guard.condition()).await {
        Ok(reply) => {
            guard.mark_used();
            reply.version
        }
        Err(error) if error.code() == PRECONDITION_FAILED => match client.get(key.clone()).await?.found {
            Some(current) => return Ok(current),
            None => permit,
        },
        Err(error) => return Err(error),
    };

    Ok(CacheEntry { value, content_type, version, age: Duration::ZERO, remaining_ttl: ttl })
}

/// Replaces an entry that was loaded from a backing store, in the cache only. Does nothing if the key has been written,
/// deleted or evicted since `loaded` was read.
#[cfg(feature = "cli")]
pub(crate) async fn replace_loaded(
    client: &CacheClient,
    key: &Bytes,
    loaded: &CacheEntry,
    value: Bytes,
    content_type: crate::cache::ContentType,
) -> Result<(), CallError> {
    let Some(ttl) = loaded.remaining_ttl.filter(|ttl| !ttl.is_zero()) else { return Ok(()) };

    // A refresh window that covers the entry's TTL gets a permit, and a write under a permit skips the database.
    let decision = get_or_acquire_permit(client, key, WRITE_TIMEOUT, Some(ttl + WRITE_TIMEOUT)).await?;
    let LoadDecision::Load { permit, expiring } = decision else { return Ok(()) };

    let guard = LoadPermitGuard::new(client, permit, key);

    if expiring.is_some_and(|current| current.version == loaded.version) {
        store_loaded(client, guard, NewEntry { value, content_type, ttl: Some(ttl) }).await?;
    }

    Ok(())
}

/// The error for a key that a recent load found not to exist.
pub(super) fn known_missing() -> CallError {
    let message = "key not found (cached result of a recent load)";
    ServiceError::new(ErrorCode::NotFound, message).into()
}
