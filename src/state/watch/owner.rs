//! The owner's side of a watch.

use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;
use xxhash_rust::xxh3::Xxh3Default;

use super::wire::{KeyDigest, WAIT_TIME, WatchedOutcome, WatchedRead, aligned_delay};
use crate::service::{Grant, Preparation, Request, ServiceError};
use crate::state::api::handler::RawHandler;
use crate::state::data::partition::PartitionState;
use crate::state::protocol::full_reply::CallerDetails;
use crate::state::protocol::inspection;
use crate::state::turns::executor::TurnExecutor;
use crate::state::turns::store::StateStore;
use crate::state::turns::transition::{OwnerResult, TurnCommand, UncommittedOutcome, is_rejection};
use crate::state::turns::validation::parse_key;
use crate::types::{AdmissionBudget, ErrorCode};

/// Four times what a wait counts against the admission budget, which leaves most of that to calls.
const BUDGET_BYTES_PER_WAIT: usize = 8 * 1024;

/// One for each wait that this node accepts.
pub(in crate::state) fn wait_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(AdmissionBudget::process().limit_bytes() / BUDGET_BYTES_PER_WAIT))
}

/// Runs a watched read as a turn. The outcome is like that of any read: it must wait for its commit.
pub(in crate::state) async fn read(executor: &TurnExecutor, grant: &Grant, request: Request) -> OwnerResult {
    let key = parse_key(&request.key)?;
    let WatchedRead { operation, body } = inspection::decode(&request.payload)?;

    let mut request = Request { operation, payload: body, ..request };
    let caller = CallerDetails::take_from(&mut request)?;
    check_is_read(&*executor.handler, &request.operation)?;
    executor.store.owned(grant)?.check_takes_calls()?;

    let digest = digest_of(&executor.store.owned(grant)?.data, &key);

    // A watch repeats its read for ever. The calls that wait behind it must have time left.
    let limit = request.remaining / 2;
    let read = executor.run_turn(grant, Arc::clone(&key), TurnCommand::Read(request, caller.headers), limit);
    let UncommittedOutcome { outcome, version } = timeout(limit, read).await.map_err(|_| too_slow(limit))??;

    if outcome.as_ref().is_err_and(|error| !is_rejection(error)) {
        return Ok(UncommittedOutcome { outcome, version });
    }

    // These reads would soon displace the turns that an operator looks for.
    executor.recent_turns.discard_last(&key);

    let outcome = inspection::encode(&WatchedOutcome { digest, outcome });
    Ok(UncommittedOutcome { outcome, version })
}

fn too_slow(limit: Duration) -> ServiceError {
    let message = format!("the watched read did not finish within {limit:.1?}, which is half of the time for a call");

    ServiceError::new(ErrorCode::Unavailable, message)
}

fn check_is_read(handler: &dyn RawHandler, operation: &str) -> Result<(), ServiceError> {
    if handler.is_read(operation) {
        return Ok(());
    }

    let mut reads = handler.operations();
    reads.retain(|name| handler.is_read(name));

    let listed = if reads.is_empty() { "none".to_owned() } else { reads.join(", ") };
    Err(ServiceError::bad_request(format!(
        "cannot watch '{operation:.64}': only an operation under \"reads\" can be watched; the worker lists {listed}"
    )))
}

/// The wait until the key may differ from the request's digest, or `None` if it does. It holds neither the key nor its
/// partition, and ends with this node's ownership.
pub(in crate::state) fn wait(
    store: &StateStore,
    permits: &Arc<Semaphore>,
    grant: &Grant,
    request: &Request,
) -> Result<Option<Preparation>, ServiceError> {
    let key = parse_key(&request.key)?;
    let seen: KeyDigest = inspection::decode(&request.payload)?;

    let mut held = store.owned(grant)?;
    if digest_of(&held.data, &key) != seen {
        return Ok(None);
    }

    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        let message = "this node owns too many watched keys, so some are polled; raise its --memory";
        return Err(ServiceError::not_executed(ErrorCode::Overloaded, message));
    };

    let now = store.clock.now();
    let changed = held.next_change_of(key, now + WAIT_TIME);

    Ok(Some(Box::pin(async move {
        let _ = timeout(aligned_delay(now, WAIT_TIME), changed.cancelled()).await;
        drop(permit);

        Ok(())
    })))
}

fn digest_of(data: &PartitionState, key: &Arc<str>) -> KeyDigest {
    let entry = data.entry(key);
    let mut hasher = Xxh3Default::new();
    entry.state.hash(&mut hasher);

    for timer in entry.timers.all() {
        timer.name.hash(&mut hasher);
        timer.due_at.as_nanos().hash(&mut hasher);
    }

    for stored in data.jobs.of_key(key) {
        stored.job.id.get().hash(&mut hasher);
        stored.progress.as_ref().map(|_| stored.progress_changes).hash(&mut hasher);
    }

    KeyDigest(hasher.finish())
}
