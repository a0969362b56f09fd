//! Single-flight loading: of all callers in the ring that miss the same key, only one loads it.
//!
//! The owner grants that caller a load permit and makes the others wait. The caller stores its result conditionally on
//! the permit. Start at [`CacheClient::get_or_load`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::client::{CacheClient, decode_response, entry, unexpected};
use super::command::{CacheResponse, Command};
use super::condition::{Condition, PRECONDITION_FAILED};
use super::execute::{Encode, found_entry};
use super::item::Item;
use super::limits::LOADING;
use super::permits::PermitRequest;
use super::refused::RejectedRequest;
use super::replies::{CacheEntry, NewEntry};
use super::stats::add;
use super::store::{CacheStore, ensure_serving, not_held};
use super::write::Write;
use crate::rpc::{CallError, Reply, WRITE_TIMEOUT};
use crate::service::ServiceError;
use crate::types::{ErrorCode, Time, Version};

/// Default duration of a load permit.
pub(crate) const DEFAULT_PERMIT_TTL: Duration = Duration::from_secs(10);
/// Maximum wait at the owner. Kept short, because a handoff waits for requests in flight.
const MAX_WAIT_AT_OWNER: Duration = Duration::from_millis(200);

/// Maximum number of waiting requests per node. Further requests return at once and must retry.
const MAX_WAITERS: usize = 4096;
/// Delay between the retries of a caller that waits for another's load.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// An error from [`CacheClient::get_or_load`].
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
pub(super) enum LoadDecision {
    Found(CacheEntry),
    /// The key is known not to exist.
    Missing,
    /// The caller must load the entry and store it under this permit. Includes the current entry if that is about to
    /// expire.
    Load(Version, Option<CacheEntry>),
}

impl CacheClient {
    /// Reads an entry, or loads and stores it if it is missing.
    ///
    /// Of all concurrent callers on any node, one loads and the others wait for its result, for up to 15 s. If the
    /// loader fails, panics or is dropped, the next caller loads at once; if it hangs, after 10 s.
    ///
    /// The loaded value is not stored if the key was written, deleted or invalidated meanwhile. The call then returns
    /// the current entry or, if there is none, the loaded value with a version that no entry has.
    ///
    /// ```no_run
    /// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn report() -> Result<String, std::io::Error> { Ok("{}".to_owned()) }
    /// use nats_ring::cache::{ContentType, NewEntry};
    /// let entry = cache
    ///     .get_or_load("report:7".into(), || async {
    ///         let value = report().await?.into();
    ///         Ok::<_, std::io::Error>(NewEntry { value, content_type: ContentType::JSON, ttl: None })
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`LoadError::Load`] with the loader's error, or [`LoadError::Call`] as for [`CacheClient::put`].
    pub async fn get_or_load<E, F>(&self, key: Bytes, load: impl FnOnce() -> F) -> Result<CacheEntry, LoadError<E>>
    where
        F: Future<Output = Result<NewEntry, E>>,
    {
        match self.get_or_acquire_permit(&key, (DEFAULT_PERMIT_TTL, None)).await? {
            LoadDecision::Found(entry) => Ok(entry),
            LoadDecision::Missing => Err(known_missing().into()),
            LoadDecision::Load(permit, _) => self.load_with_permit(permit, key, load).await,
        }
    }

    /// Like `get_or_load`, for a loader that may find nothing. The absence is remembered for `missing_for`, or until
    /// the key is written or deleted.
    ///
    /// # Errors
    /// As [`CacheClient::get_or_load`].
    pub async fn get_or_load_optional<E, F>(
        &self,
        key: Bytes,
        missing_for: Duration,
        load: impl FnOnce() -> F,
    ) -> Result<Option<CacheEntry>, LoadError<E>>
    where
        F: Future<Output = Result<Option<NewEntry>, E>>,
    {
        let held = match self.get_or_acquire_permit(&key, (DEFAULT_PERMIT_TTL, None)).await? {
            LoadDecision::Found(entry) => return Ok(Some(entry)),
            LoadDecision::Missing => return Ok(None),
            LoadDecision::Load(permit, _) => self.permit_guard(permit, &key),
        };
        if let Some(new) = load().await.map_err(LoadError::Load)? {
            return Ok(Some(self.store_loaded(held, new).await?));
        }
        match held.report_missing(missing_for).await {
            Ok(()) => held.mark_used(),
            Err(error) if error.code() == PRECONDITION_FAILED => return Ok(self.get(key.clone()).await?.found),
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }

    /// Like [`CacheClient::get_or_load`], with refresh-ahead. An entry that expires within `before` (plus jitter) is
    /// returned as it is, while one caller reloads it in the background. Readers of a frequently read key therefore
    /// never wait.
    ///
    /// # Errors
    /// As [`CacheClient::get_or_load`]. Background failures are logged.
    pub async fn get_or_refresh<E, F>(
        &self,
        key: Bytes,
        before: Duration,
        load: impl FnOnce() -> F + Send + 'static,
    ) -> Result<CacheEntry, LoadError<E>>
    where
        E: std::fmt::Display + Send + 'static,
        F: Future<Output = Result<NewEntry, E>> + Send + 'static,
    {
        match self.get_or_acquire_permit(&key, (DEFAULT_PERMIT_TTL, Some(before))).await? {
            LoadDecision::Found(entry) => Ok(entry),
            LoadDecision::Missing => Err(known_missing().into()),
            LoadDecision::Load(permit, None) => self.load_with_permit(permit, key, load).await,
            LoadDecision::Load(permit, Some(entry)) => {
                let client = self.clone();
                tokio::spawn(async move {
                    if let Err(error) = client.load_with_permit(permit, key, load).await {
                        tracing::warn!(%error, "cannot refresh an entry that is about to expire");
                    }
                });
                Ok(entry)
            }
        }
    }

    /// Retries while another caller is loading. The owner allows only short waits, which would otherwise block a
    /// handoff.
    pub(super) async fn retry_while_loading(
        &self,
        (key, command): (Bytes, &Command<'_>),
        timeout: Duration,
        loading: ServiceError,
    ) -> Result<Reply, CallError> {
        let retries = async {
            loop {
                tokio::time::sleep(RETRY_DELAY).await;
                match self.call(key.clone(), command, timeout).await {
                    Err(CallError::Service(error)) if error.code == LOADING => {}
                    reply => return reply,
                }
            }
        };
        tokio::time::timeout(timeout, retries).await.unwrap_or(Err(loading.into()))
    }

    /// Returns the entry, or a permit that is valid for `lasts`. A permit is also granted for an entry that expires
    /// within `refresh`.
    pub(super) async fn get_or_acquire_permit(
        &self,
        key: &Bytes,
        (lasts, refresh): (Duration, Option<Duration>),
    ) -> Result<LoadDecision, CallError> {
        let refresh_ms = refresh.map(|before| u64::try_from(before.as_millis()).unwrap_or(u64::MAX));
        let command = Command::GetOrLoad { lasts_ms: lasts.as_millis() as u64, refresh_ms };
        // Wait long enough to get the next permit if the current loader hangs.
        let max_wait = WRITE_TIMEOUT + lasts;
        let reply = match self.call(key.clone(), &command, WRITE_TIMEOUT).await {
            Err(CallError::Service(error)) if error.code == LOADING => {
                self.retry_while_loading((key.clone(), &command), max_wait, error).await?
            }
            reply => reply?,
        };
        match decode_response(&reply)? {
            CacheResponse::Got(Some(found)) => Ok(LoadDecision::Found(entry(&reply, &found)?)),
            CacheResponse::Got(None) => Ok(LoadDecision::Missing),
            CacheResponse::Permitted { permit, old, .. } => {
                Ok(LoadDecision::Load(permit, old.map(|found| entry(&reply, &found)).transpose()?))
            }
            _ => Err(unexpected(&reply)),
        }
    }

    /// Wraps a granted permit in a guard.
    pub(super) fn permit_guard<'a>(&'a self, permit: Version, key: &'a Bytes) -> LoadPermitGuard<'a> {
        LoadPermitGuard { client: self, permit, key, is_used: false }
    }

    async fn load_with_permit<E, F>(
        &self,
        permit: Version,
        key: Bytes,
        load: impl FnOnce() -> F,
    ) -> Result<CacheEntry, LoadError<E>>
    where
        F: Future<Output = Result<NewEntry, E>>,
    {
        let held = self.permit_guard(permit, &key);
        let new = load().await.map_err(LoadError::Load)?;
        Ok(self.store_loaded(held, new).await?)
    }

    async fn store_loaded(&self, held: LoadPermitGuard<'_>, new: NewEntry) -> Result<CacheEntry, CallError> {
        let (key, permit) = (held.key, held.permit);
        let NewEntry { value, content_type, ttl } = new.clone();
        let version = match self.put(key.clone(), new, held.condition()).await {
            Ok(reply) => {
                held.mark_used();
                reply.version
            }
            Err(error) if error.code() == PRECONDITION_FAILED => match self.get(key.clone()).await?.found {
                Some(newer) => return Ok(newer),
                None => permit,
            },
            Err(error) => return Err(error),
        };
        Ok(CacheEntry { value, content_type, version, age: Duration::ZERO, remaining_ttl: ttl })
    }
}

/// A load permit. Dropping it unused releases it, so the next caller need not wait for it to expire.
pub(super) struct LoadPermitGuard<'a> {
    client: &'a CacheClient,
    permit: Version,
    key: &'a Bytes,
    is_used: bool,
}

impl LoadPermitGuard<'_> {
    /// The condition for a write under this permit.
    pub(super) fn condition(&self) -> Condition {
        Condition::if_version(self.permit)
    }

    pub(super) fn mark_used(mut self) {
        self.is_used = true;
    }

    /// Reports that the key does not exist, which suppresses loads for `ttl`.
    ///
    /// # Errors
    /// Any write error, or [`PRECONDITION_FAILED`] if the permit is no longer valid.
    pub(super) async fn report_missing(&self, ttl: Duration) -> Result<(), CallError> {
        let command = Command::Missing { condition: self.condition(), ttl_ms: ttl.as_millis().max(1) as u64 };
        let reply = self.client.run(self.key.clone(), &command).await?;
        match decode_response(&reply)? {
            CacheResponse::Deleted { existed: true, .. } => Ok(()),
            _ => Err(ServiceError::new(PRECONDITION_FAILED, "the load permit is no longer valid").into()),
        }
    }
}

impl Drop for LoadPermitGuard<'_> {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_used, tokio::runtime::Handle::try_current()) {
            let (client, key, condition) = (self.client.clone(), self.key.clone(), self.condition());
            runtime.spawn(async move { client.run(key, &Command::GiveUp { condition }).await });
        }
    }
}

impl CacheStore {
    /// Returns the entry or a permit to load it. Fails with [`LOADING`] if another caller holds the permit.
    pub(super) fn get_or_permit(
        &self,
        write: &Write<'_>,
        (lasts, refresh): (Duration, Option<Duration>),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), RejectedRequest> {
        let (Write { grant, key, dedup_key: named, .. }, now) = (*write, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let is_due = |item: &Item<'_>| refresh.is_some_and(|before| needs_refresh(item, before, now));
        let held = partition.read();
        ensure_serving(&held, grant)?;
        if let Some(item) = held.map.get(key, now).filter(|item| !is_due(item)) {
            add(self.counters.hits.local(), 1);
            let answer = encode(&CacheResponse::Got(Some(found_entry(&item, now))))
                .map_err(RejectedRequest::by(item.version))?;
            return Ok((answer, item.version));
        }
        drop(held);
        let mut guard = partition.write();
        ensure_serving(&guard, grant)?;
        let held = &mut *guard;
        let last = held.last_version();
        let item = held.map.get(key, now);
        let version = item.map_or(last, |item| item.version);
        if item.is_none() && held.permits.is_missing(key, now) {
            add(self.counters.misses.local(), 1);
            return Ok((encode(&CacheResponse::Got(None))?, version));
        }
        let is_due = item.as_ref().is_none_or(is_due);
        let applicant = PermitRequest {
            key,
            request_id: named.map(|named| named.once.id),
            lasts: (now, lasts),
            epoch: grant.epoch(),
            number: self.random_u64(),
        };
        let permit = match is_due.then(|| held.permits.acquire(&applicant)).transpose() {
            // No permit is available for a refresh, but the current entry can still be served.
            Err(_) if item.is_some() => None,
            result => result?.flatten(),
        };
        add(if item.is_some() { self.counters.hits.local() } else { self.counters.misses.local() }, 1);
        let old = item.map(|item| found_entry(&item, now));
        let answer = match (permit, old) {
            (Some(permit), old) => CacheResponse::Permitted { permit, lasts_ms: lasts.as_millis() as u64, old },
            (None, Some(found)) => CacheResponse::Got(Some(found)),
            (None, None) => return Err(loading().into()),
        };
        Ok((encode(&answer).map_err(RejectedRequest::by(version))?, version))
    }

    /// Releases an unused permit and reports whether it was still valid. With `report_missing`, remembers the key as
    /// absent for that long.
    pub(super) fn release_permit(
        &self,
        write: &Write<'_>,
        (condition, missing): (&Condition, Option<Duration>),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), RejectedRequest> {
        let (Write { grant, key, .. }, now) = (*write, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        ensure_serving(&held, grant)?;
        let existed = held.permits.hold(condition, key, now);
        if existed {
            held.permits.end(key);
            if let Some(missing) = missing {
                held.permits.mark_missing(key, (now, now + missing));
            }
        }
        let version = held.last_version();
        Ok((encode(&CacheResponse::Deleted { existed, version })?, version))
    }

    /// Releases a permit whose value was rejected because one of its tags was invalidated, so that the next caller
    /// reloads.
    pub(super) fn release_rejected_permit(&self, write: &Write<'_>, condition: &Condition) {
        let (Some(partition), now) = (self.partition(write.grant.partition), self.clock().now()) else { return };
        let mut held = partition.write();
        if held.permits.hold(condition, write.key, now) {
            held.permits.end(write.key);
        }
    }

    /// Waits briefly for the key's load in flight, if there is one.
    pub(super) async fn wait_for_load(&self, write: &Write<'_>) {
        let (Write { grant, key, .. }, now) = (*write, self.clock().now());
        let Some(partition) = self.partition(grant.partition) else { return };
        let in_flight = || partition.read().permits.in_flight(key, now);
        let Some((ended, until)) = in_flight() else { return };
        // Waiters are limited, because each occupies a slot that another request could use.
        let waiting = LoadWaiterGuard::of(&self.waiting);
        if waiting.number > MAX_WAITERS {
            return;
        }
        let ended = ended.notified();
        // Check again, because the load may have finished before the waiter was registered.
        if in_flight().is_some() {
            let _ = tokio::time::timeout(until.since(now).min(MAX_WAIT_AT_OWNER), ended).await;
        }
    }
}

/// Whether the entry is due for a refresh. Jitter of up to 10% of its fresh time, derived from key and version, keeps
/// entries that were loaded together from being refreshed together.
fn needs_refresh(item: &Item<'_>, before: Duration, now: Time) -> bool {
    let Some(left) = item.remaining(now) else { return false };
    let fresh = (item.written.age(now) + left).saturating_sub(before);
    let jitter = fresh / 10_000 * (xxh3_64_with_seed(item.key, item.version.sequence) % 1000) as u32;
    left < before.saturating_add(jitter)
}

/// Counts a waiting request until it is dropped.
struct LoadWaiterGuard<'a> {
    all: &'a AtomicUsize,
    number: usize,
}

impl<'a> LoadWaiterGuard<'a> {
    fn of(all: &'a AtomicUsize) -> Self {
        Self { all, number: all.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}

impl Drop for LoadWaiterGuard<'_> {
    fn drop(&mut self) {
        self.all.fetch_sub(1, Ordering::Relaxed);
    }
}

fn known_missing() -> CallError {
    let message = "key not found (cached result of a recent load)";
    ServiceError::new(ErrorCode::NotFound, message).into()
}

fn loading() -> ServiceError {
    ServiceError::new(ErrorCode::Loading, "another caller is loading this key; retry")
}

/// Whether the request must wait for another caller's load.
pub(super) fn is_loading<T>(executed: &Result<T, RejectedRequest>) -> bool {
    matches!(executed, Err(refused) if refused.error.code == LOADING)
}
