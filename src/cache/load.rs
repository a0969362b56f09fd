//! Entries that are loaded where there are none: of all who ask for one, anywhere in the ring, a single one loads.
//!
//! At the owner: who gets the permit, and who waits. At callers: [`CacheClient::get_or_load`].

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::client::{CacheClient, answer_of, entry, unexpected};
use super::command::{Answer, Command};
use super::condition::{Condition, PRECONDITION_FAILED};
use super::execute::{Encode, found};
use super::item::Item;
use super::limits::LOADING;
use super::permits::Applicant;
use super::refused::Refused;
use super::replies::{CacheEntry, NewEntry};
use super::stats::add;
use super::store::{Store, ensure_serving, not_held};
use super::write::Write;
use crate::rpc::{CallError, Reply, WRITE_TIMEOUT};
use crate::service::ServiceError;
use crate::types::{ErrorCode, Time, Version};

/// How long a permit lasts, where nothing is said.
pub(crate) const PERMIT_LASTS: Duration = Duration::from_secs(10);
/// The longest that a request waits at the owner: a partition moves only once none is under way.
const WAITS_AT_OWNER: Duration = Duration::from_millis(200);

/// Requests that wait at one node; those beyond are told at once to ask again.
const WAITING_MAX: usize = 4096;
/// Between two questions of a caller that was not let wait.
const PAUSE: Duration = Duration::from_millis(20);

/// Why there is nothing to be had by [`CacheClient::get_or_load`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError<E> {
    /// The cache did not answer, or refused.
    #[error(transparent)]
    Call(CallError),
    /// The loader failed. Whoever waits for the same key loads next.
    #[error("the value could not be loaded: {0}")]
    Load(E),
}

impl<E> From<CallError> for LoadError<E> {
    fn from(error: CallError) -> Self {
        Self::Call(error)
    }
}

/// What a caller is to do.
pub(super) enum LoadTurn {
    Found(CacheEntry),
    /// It is known that there is none.
    Missing,
    /// Load it, and store it under this permit; meanwhile there may be an entry that is about to end.
    Load(Version, Option<CacheEntry>),
}

impl CacheClient {
    /// Reads an entry; where there is none, has it loaded and stores that. Of all who ask for the key at a time, at whatever node, one loads, and
    /// the others wait for what it brings, 15 s at most. Where it fails, panics or is dropped, the next one loads at once; where it hangs, after 10 s.
    ///
    /// What was loaded is not stored where somebody has written, deleted or invalidated the key meanwhile. Returned is the entry that there is
    /// then, or what was loaded, with a version that no entry has.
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
    /// [`LoadError::Load`] with the loader's own error; [`LoadError::Call`] as [`CacheClient::put`] has them.
    pub async fn get_or_load<E, F>(&self, key: Bytes, load: impl FnOnce() -> F) -> Result<CacheEntry, LoadError<E>>
    where
        F: Future<Output = Result<NewEntry, E>>,
    {
        match self.turn(&key, (PERMIT_LASTS, None)).await? {
            LoadTurn::Found(entry) => Ok(entry),
            LoadTurn::Missing => Err(known_missing().into()),
            LoadTurn::Load(permit, _) => self.load_under(permit, key, load).await,
        }
    }

    /// The same for a loader that may find nothing: then nobody looks again for `missing_for`, unless the key is written or deleted.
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
        let held = match self.turn(&key, (PERMIT_LASTS, None)).await? {
            LoadTurn::Found(entry) => return Ok(Some(entry)),
            LoadTurn::Missing => return Ok(None),
            LoadTurn::Load(permit, _) => self.permitted(permit, &key),
        };
        if let Some(new) = load().await.map_err(LoadError::Load)? {
            return Ok(Some(self.store_loaded(held, new).await?));
        }
        match held.missing(missing_for).await {
            Ok(()) => held.was_used(),
            Err(error) if error.code() == PRECONDITION_FAILED => return Ok(self.get(key.clone()).await?.found),
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }

    /// As [`CacheClient::get_or_load`]; an entry that ends within `before`, or a little later, is returned as it is, while one caller loads it anew in the background. So nobody waits for
    /// what is read often enough.
    ///
    /// # Errors
    /// As [`CacheClient::get_or_load`]; what goes wrong in the background is logged.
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
        match self.turn(&key, (PERMIT_LASTS, Some(before))).await? {
            LoadTurn::Found(entry) => Ok(entry),
            LoadTurn::Missing => Err(known_missing().into()),
            LoadTurn::Load(permit, None) => self.load_under(permit, key, load).await,
            LoadTurn::Load(permit, Some(entry)) => {
                let client = self.clone();
                tokio::spawn(async move {
                    if let Err(error) = client.load_under(permit, key, load).await {
                        tracing::warn!(%error, "cannot refresh an entry that is about to expire");
                    }
                });
                Ok(entry)
            }
        }
    }

    /// While another caller loads. The owner lets nobody wait for long: else its partition could not move.
    pub(super) async fn ask_again(
        &self,
        (key, command): (Bytes, &Command<'_>),
        timeout: Duration,
        loading: ServiceError,
    ) -> Result<Reply, CallError> {
        let answered = async {
            loop {
                tokio::time::sleep(PAUSE).await;
                match self.call(key.clone(), command, timeout).await {
                    Err(CallError::Service(error)) if error.code == LOADING => {}
                    reply => return reply,
                }
            }
        };
        tokio::time::timeout(timeout, answered).await.unwrap_or(Err(loading.into()))
    }

    /// The entry, or whose turn it is to load it; the permit lasts so long, and is given for an entry, too, that ends within `refresh`.
    pub(super) async fn turn(
        &self,
        key: &Bytes,
        (lasts, refresh): (Duration, Option<Duration>),
    ) -> Result<LoadTurn, CallError> {
        let refresh_ms = refresh.map(|before| u64::try_from(before.as_millis()).unwrap_or(u64::MAX));
        let command = Command::GetOrLoad { lasts_ms: lasts.as_millis() as u64, refresh_ms };
        // Where a loader hangs, the next permit is worth waiting for.
        let patience = WRITE_TIMEOUT + lasts;
        let reply = match self.call(key.clone(), &command, WRITE_TIMEOUT).await {
            Err(CallError::Service(error)) if error.code == LOADING => {
                self.ask_again((key.clone(), &command), patience, error).await?
            }
            reply => reply?,
        };
        match answer_of(&reply)? {
            Answer::Got(Some(found)) => Ok(LoadTurn::Found(entry(&reply, &found)?)),
            Answer::Got(None) => Ok(LoadTurn::Missing),
            Answer::Permitted { permit, old, .. } => {
                Ok(LoadTurn::Load(permit, old.map(|found| entry(&reply, &found)).transpose()?))
            }
            _ => Err(unexpected(&reply)),
        }
    }

    /// A permit that this client was given.
    pub(super) fn permitted<'a>(&'a self, permit: Version, key: &'a Bytes) -> PermitToLoad<'a> {
        PermitToLoad { client: self, permit, key, is_used: false }
    }

    async fn load_under<E, F>(
        &self,
        permit: Version,
        key: Bytes,
        load: impl FnOnce() -> F,
    ) -> Result<CacheEntry, LoadError<E>>
    where
        F: Future<Output = Result<NewEntry, E>>,
    {
        let held = self.permitted(permit, &key);
        let new = load().await.map_err(LoadError::Load)?;
        Ok(self.store_loaded(held, new).await?)
    }

    async fn store_loaded(&self, held: PermitToLoad<'_>, new: NewEntry) -> Result<CacheEntry, CallError> {
        let (key, permit) = (held.key, held.permit);
        let NewEntry { value, content_type, ttl } = new.clone();
        let version = match self.put(key.clone(), new, held.condition()).await {
            Ok(reply) => {
                held.was_used();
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

/// A permit to load: given up when it is dropped unused, so that the next caller need not wait until it runs out.
pub(super) struct PermitToLoad<'a> {
    client: &'a CacheClient,
    permit: Version,
    key: &'a Bytes,
    is_used: bool,
}

impl PermitToLoad<'_> {
    /// What is stored under it has to ask for this.
    pub(super) fn condition(&self) -> Condition {
        Condition::if_version(self.permit)
    }

    pub(super) fn was_used(mut self) {
        self.is_used = true;
    }

    /// There is nothing to be loaded, and nobody is to try again for so long.
    ///
    /// # Errors
    /// As writes have them; [`PRECONDITION_FAILED`] where the permit had ended.
    pub(super) async fn missing(&self, ttl: Duration) -> Result<(), CallError> {
        let command = Command::Missing { condition: self.condition(), ttl_ms: ttl.as_millis().max(1) as u64 };
        let reply = self.client.run(self.key.clone(), &command).await?;
        match answer_of(&reply)? {
            Answer::Deleted { existed: true, .. } => Ok(()),
            _ => Err(ServiceError::new(PRECONDITION_FAILED, "the load permit is no longer valid").into()),
        }
    }
}

impl Drop for PermitToLoad<'_> {
    fn drop(&mut self) {
        if let (false, Ok(runtime)) = (self.is_used, tokio::runtime::Handle::try_current()) {
            let (client, key, condition) = (self.client.clone(), self.key.clone(), self.condition());
            runtime.spawn(async move { client.run(key, &Command::GiveUp { condition }).await });
        }
    }
}

impl Store {
    /// The entry, or the permit to load it; [`LOADING`] where another has that.
    pub(super) fn get_or_permit(
        &self,
        write: &Write<'_>,
        (lasts, refresh): (Duration, Option<Duration>),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), Refused> {
        let (Write { grant, key, named, .. }, now) = (*write, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let is_due = |item: &Item<'_>| refresh.is_some_and(|before| is_to_be_refreshed(item, before, now));
        let held = partition.read();
        ensure_serving(&held, grant)?;
        if let Some(item) = held.map.get(key, now).filter(|item| !is_due(item)) {
            add(self.counters.hits.local(), 1);
            let answer = encode(&Answer::Got(Some(found(&item, now)))).map_err(Refused::by(item.version))?;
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
            return Ok((encode(&Answer::Got(None))?, version));
        }
        let is_due = item.as_ref().is_none_or(is_due);
        let applicant = Applicant {
            key,
            name: named.map(|named| named.once.id),
            lasts: (now, lasts),
            epoch: grant.epoch(),
            number: self.number(),
        };
        let permit = match is_due.then(|| held.permits.ask(&applicant)).transpose() {
            // Nobody can load it anew for now; it is there all the same.
            Err(_) if item.is_some() => None,
            asked => asked?.flatten(),
        };
        add(if item.is_some() { self.counters.hits.local() } else { self.counters.misses.local() }, 1);
        let old = item.map(|item| found(&item, now));
        let answer = match (permit, old) {
            (Some(permit), old) => Answer::Permitted { permit, lasts_ms: lasts.as_millis() as u64, old },
            (None, Some(found)) => Answer::Got(Some(found)),
            (None, None) => return Err(loading().into()),
        };
        Ok((encode(&answer).map_err(Refused::by(version))?, version))
    }

    /// Ends a permit that nothing was stored under; whether it held. With a time, there is nothing to be loaded for so long.
    pub(super) fn give_up(
        &self,
        write: &Write<'_>,
        (condition, missing): (&Condition, Option<Duration>),
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), Refused> {
        let (Write { grant, key, .. }, now) = (*write, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        ensure_serving(&held, grant)?;
        let existed = held.permits.hold(condition, key, now);
        if existed {
            held.permits.end(key);
            if let Some(missing) = missing {
                held.permits.is_missing_until(key, (now, now + missing));
            }
        }
        let version = held.last_version();
        Ok((encode(&Answer::Deleted { existed, version })?, version))
    }

    /// What was loaded under a permit was refused, for a tag of it was invalidated meanwhile: the next caller loads anew.
    pub(super) fn end_refused(&self, write: &Write<'_>, condition: &Condition) {
        let (Some(partition), now) = (self.partition(write.grant.partition), self.clock().now()) else { return };
        let mut held = partition.write();
        if held.permits.hold(condition, write.key, now) {
            held.permits.end(write.key);
        }
    }

    /// Waits a moment for the load that is under way, if there is one.
    pub(super) async fn wait_for_load(&self, write: &Write<'_>) {
        let (Write { grant, key, .. }, now) = (*write, self.clock().now());
        let Some(partition) = self.partition(grant.partition) else { return };
        let under_way = || partition.read().permits.under_way(key, now);
        let Some((ended, until)) = under_way() else { return };
        // Each of them takes the place of a request that could be executed.
        let waiting = Waiting::of(&self.waiting);
        if waiting.number > WAITING_MAX {
            return;
        }
        let ended = ended.notified();
        // It may have ended before anybody waited for that.
        if under_way().is_some() {
            let _ = tokio::time::timeout(until.since(now).min(WAITS_AT_OWNER), ended).await;
        }
    }
}

/// Up to a tenth of its fresh time earlier than asked, by key and version: what was loaded together is not loaded anew together.
fn is_to_be_refreshed(item: &Item<'_>, before: Duration, now: Time) -> bool {
    let Some(left) = item.remaining(now) else { return false };
    let fresh = (item.written.age(now) + left).saturating_sub(before);
    let jitter = fresh / 10_000 * (xxh3_64_with_seed(item.key, item.version.sequence) % 1000) as u32;
    left < before.saturating_add(jitter)
}

/// Counted while it is there.
struct Waiting<'a> {
    all: &'a AtomicUsize,
    number: usize,
}

impl<'a> Waiting<'a> {
    fn of(all: &'a AtomicUsize) -> Self {
        Self { all, number: all.fetch_add(1, Ordering::Relaxed) + 1 }
    }
}

impl Drop for Waiting<'_> {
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

/// Whether it is to be waited for.
pub(super) fn is_loading<T>(executed: &Result<T, Refused>) -> bool {
    matches!(executed, Err(refused) if refused.error.code == LOADING)
}
