//! Makes the commands of a busy write-through key take turns in arrival order.
//!
//! A command that depends on the entry can execute only while the key has no pending write. If later writes could
//! overtake it, that moment might never come. So it joins the key's queue, and later writes queue behind it. The first
//! in the queue gets the *turn*, is dispatched again, and gives the turn up once it has executed. Start at
//! `Turns::join`.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::settled::check_until;
use crate::cache::storage::partition::Partition;
use crate::service::{Request, ServiceError};
use crate::types::{Clock, Time};

/// How long the queue waits for the request that has the turn, which may have been parked or have timed out.
const TURN_TIMEOUT: Duration = Duration::from_millis(250);

/// Recognises a request when it is dispatched again. Reads have no request ID and often have equal content, so this
/// compares the addresses of the buffers. Holding the buffers keeps their addresses from being reused.
#[derive(Clone)]
struct RequestIdentity {
    key: Bytes,
    payload: Bytes,
}

impl RequestIdentity {
    fn is(&self, key: &Bytes, payload: &Bytes) -> bool {
        self.key.as_ptr() == key.as_ptr() && self.payload.as_ptr() == payload.as_ptr()
    }
}

struct TurnReservation {
    holder: RequestIdentity,
    expires_at: Time,
}

/// The waiting requests of one key. They count as parked, which bounds their number.
struct TurnQueue {
    /// Held by the first request in the queue. Tokio grants it in arrival order.
    first: tokio::sync::Mutex<()>,
    turn: watch::Sender<Option<TurnReservation>>,
}

impl TurnQueue {
    fn turn_time_left(&self, now: Time) -> Duration {
        self.turn.borrow().as_ref().map_or(Duration::ZERO, |turn| turn.expires_at.since(now))
    }

    fn is_in_use(self: &Arc<Self>, now: Time) -> bool {
        Arc::strong_count(self) > 1 || !self.turn_time_left(now).is_zero()
    }
}

/// Passes the turn on when it is dropped.
pub(in crate::cache) struct TurnGuard(Option<(Arc<TurnQueue>, RequestIdentity)>);

impl TurnGuard {
    /// Leaves the turn with the request, which has yet to execute.
    pub(in crate::cache) fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for TurnGuard {
    fn drop(&mut self) {
        let Some((queue, RequestIdentity { key, payload })) = &self.0 else { return };
        queue.turn.send_if_modified(|turn| turn.take_if(|turn| turn.holder.is(key, payload)).is_some());
    }
}

/// The queues of a node's write-through keys.
#[derive(Default)]
pub(in crate::cache) struct Turns {
    queues: Mutex<HashMap<Box<[u8]>, Arc<TurnQueue>>>,
}

impl Turns {
    fn queues(&self) -> MutexGuard<'_, HashMap<Box<[u8]>, Arc<TurnQueue>>> {
        self.queues.lock()
    }

    /// Returns a guard if this request has its key's turn.
    pub(in crate::cache) fn held_by(&self, request: &Request) -> Option<TurnGuard> {
        let queues = self.queues();
        let queue = queues.get(&request.key[..])?;
        let holder = queue.turn.borrow().as_ref().map(|turn| turn.holder.clone())?;

        holder.is(&request.key, &request.payload).then(|| TurnGuard(Some((Arc::clone(queue), holder))))
    }

    /// Whether a request waits for the key's turn or has it.
    pub(in crate::cache) fn is_contended(&self, key: &[u8], now: Time) -> bool {
        self.queues().get(key).is_some_and(|queue| queue.is_in_use(now))
    }

    /// Returns a future that resolves when the request has the turn and, if it `needs_entry`, the key has no pending
    /// write. It also resolves if this node no longer owns the partition. The caller sets the deadline.
    pub(in crate::cache) fn join(
        &self,
        request: &Request,
        needs_entry: bool,
        partition: Weak<Partition>,
        clock: Arc<dyn Clock>,
    ) -> BoxFuture<'static, Result<(), ServiceError>> {
        let mut queues = self.queues();

        // Sweep only when the map would otherwise grow, which spreads the cost over many insertions.
        if queues.len() == queues.capacity() {
            let now = clock.now();
            queues.retain(|_, queue| queue.is_in_use(now));
        }

        let new_queue = || Arc::new(TurnQueue { first: tokio::sync::Mutex::new(()), turn: watch::channel(None).0 });
        let queue = Arc::clone(queues.entry(request.key[..].into()).or_insert_with(new_queue));
        let holder = RequestIdentity { key: request.key.clone(), payload: request.payload.clone() };

        Box::pin(async move {
            let _first = queue.first.lock().await;
            let mut turn = queue.turn.subscribe();
            let time_left = queue.turn_time_left(clock.now());

            if !time_left.is_zero() {
                let _ = tokio::time::timeout(time_left, async { turn.wait_for(Option::is_none).await.is_ok() }).await;
            }

            let is_owner = check_until(partition, |partition| {
                let data = partition.read();
                let is_owner = data.owner().is_some();
                (!is_owner || !needs_entry || data.outbox.pending(&holder.key).is_none()).then_some(is_owner)
            });

            if is_owner.await == Some(true) {
                queue.turn.send_replace(Some(TurnReservation { holder, expires_at: clock.now() + TURN_TIMEOUT }));
            }

            Ok(())
        })
    }
}
