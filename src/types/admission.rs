//! The admission budget: one limit on the memory that clients can make a process hold.
//!
//! Each use of that memory is a `BudgetShare`. Shares draw on a common pool, and most are also guaranteed a part of the
//! limit, so that one kind of load cannot stop the others. Heartbeats, replication and persistence never ask for
//! admission. Start at `AdmissionBudget::has_room`.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, Notify};

/// The limit of a program that embeds this crate. The `nats-ring` program derives its limit from `--memory`.
const DEFAULT_LIMIT_BYTES: usize = 256 << 20;
/// The limit is divided into this many *parts*.
const PARTS: usize = 32;
/// The parts that are closed to amounts above `SMALL_BYTES`, so that large values cannot starve small ones.
const SMALL_RESERVE_PARTS: usize = 4;
const SMALL_BYTES: usize = 32 * 1024;
/// The memory of a queued NATS message, apart from its subjects and content.
const QUEUED_MESSAGE_BYTES: usize = 256;

/// Header that marks a received NATS request whose content was dropped for lack of memory. It must get `overloaded`.
pub(crate) const OVERLOADED_HEADER: &str = "Nats-Ring-Overloaded";

/// A use of the budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BudgetShare {
    /// The buffers of HTTP connections that are not idle.
    Connections,
    /// NATS requests that have arrived and wait for their reader.
    Incoming,
    /// HTTP requests that are being received or executed.
    Requests,
    /// NATS requests that are being executed, which includes the wait for replicas.
    Calls,
    /// NATS requests that wait for a partition or a database before they are executed.
    Parked,
    /// HTTP responses that the client has yet to read.
    Responses,
    /// NATS messages that have yet to be written to the server.
    Outgoing,
    /// The commands of small batches, and the results that they collect before their size is known.
    SmallBatches,
    /// The same for large batches.
    Batches,
    /// Large batch responses, from their first result until the client has read them.
    BatchResponses,
    /// Large messages between nodes, such as replication. They are never turned away, and leave less for clients.
    Replication,
}

impl BudgetShare {
    pub(crate) const ALL: [Self; 11] = [
        Self::Connections,
        Self::Incoming,
        Self::Requests,
        Self::Calls,
        Self::Parked,
        Self::Responses,
        Self::Outgoing,
        Self::SmallBatches,
        Self::Batches,
        Self::BatchResponses,
        Self::Replication,
    ];

    fn guaranteed_parts(self) -> usize {
        match self {
            Self::Connections | Self::Incoming | Self::Calls | Self::Responses | Self::Outgoing => 2,
            Self::SmallBatches => 2,
            Self::Requests | Self::Parked => 1,
            // A large batch would not fit in a guarantee. It relies on the rule that an empty share admits anything.
            Self::Batches | Self::BatchResponses | Self::Replication => 0,
        }
    }

    /// The parts of the pool that this share must leave free for NATS requests, which are rejected if they do not fit.
    /// HTTP bodies wait instead, and would take all memory as soon as it is released. Parked requests can hold theirs
    /// for seconds.
    fn headroom_parts(self) -> usize {
        match self {
            Self::Requests => 6,
            Self::Parked => 4,
            _ => 0,
        }
    }
}

#[derive(Debug, Default)]
struct ShareState {
    used_bytes: AtomicUsize,
    waiters: AtomicUsize,
    /// Held by the first waiter. The lock is fair, so waiters are admitted in order of arrival.
    queue: Mutex<()>,
    rejections: AtomicU64,
}

/// Counts the bytes held for clients, and decides whether more may be admitted.
///
/// Checking and counting are separate steps that take no lock, so each thread can exceed the limit by one request.
#[derive(Debug, Default)]
pub(crate) struct AdmissionBudget {
    limit_bytes: AtomicUsize,
    shares: [ShareState; BudgetShare::ALL.len()],
    /// The waiters of all shares.
    waiters: AtomicUsize,
    released: Notify,
}

impl AdmissionBudget {
    pub(crate) fn new(limit_bytes: usize) -> Arc<Self> {
        Arc::new(Self { limit_bytes: AtomicUsize::new(limit_bytes), ..Self::default() })
    }

    /// Creates a budget in which `share` can hold `share_bytes` of large amounts while the others are unused.
    #[cfg(feature = "http")]
    pub(crate) fn with_room_for(share: BudgetShare, share_bytes: usize) -> Arc<Self> {
        let others = BudgetShare::ALL.into_iter().filter(|other| *other != share);
        let guaranteed_parts: usize = others.map(BudgetShare::guaranteed_parts).sum();
        let parts = PARTS - guaranteed_parts - SMALL_RESERVE_PARTS - share.headroom_parts();

        Self::new(share_bytes.div_ceil(parts).saturating_mul(PARTS))
    }

    /// The budget that all nodes and listeners of this process share, as they share its memory.
    pub(crate) fn process() -> &'static Arc<Self> {
        static BUDGET: LazyLock<Arc<AdmissionBudget>> = LazyLock::new(|| AdmissionBudget::new(DEFAULT_LIMIT_BYTES));
        &BUDGET
    }

    pub(crate) fn limit_bytes(&self) -> usize {
        self.limit_bytes.load(Ordering::Relaxed)
    }

    /// Call before any client is served.
    #[cfg(feature = "cli")]
    pub(crate) fn set_limit_bytes(&self, limit_bytes: usize) {
        self.limit_bytes.store(limit_bytes, Ordering::Relaxed);
    }

    pub(crate) fn used_bytes(&self, share: BudgetShare) -> usize {
        self.shares[share as usize].used_bytes.load(Ordering::SeqCst)
    }

    /// The memory for values on their way from their owners, which no share counts because their size is unknown: half
    /// of the unused budget, and at least the guarantee of the responses that they will become.
    #[cfg(feature = "http")]
    pub(crate) fn in_flight_limit_bytes(&self) -> usize {
        let used: usize = BudgetShare::ALL.into_iter().map(|share| self.used_bytes(share)).sum();
        let limit = self.limit_bytes();
        (limit.saturating_sub(used) / 2).max(BudgetShare::Responses.guaranteed_parts() * (limit / PARTS))
    }

    /// Whether `bytes` more fit in the share's guaranteed part or in the pool. An empty share admits any amount, so
    /// that a request that is larger than the budget is served alone instead of never.
    pub(crate) fn has_room(&self, share: BudgetShare, bytes: usize) -> bool {
        let used = self.used_bytes(share);
        if used == 0 {
            return true;
        }

        let wanted = used.saturating_add(bytes);
        let part_bytes = self.limit_bytes() / PARTS;
        let guarantee = |share: BudgetShare| share.guaranteed_parts() * part_bytes;

        if wanted <= guarantee(share) {
            return true;
        }

        let others = BudgetShare::ALL.into_iter().filter(|other| *other != share);
        let claimed: usize = others.map(|other| self.used_bytes(other).max(guarantee(other))).sum();
        let closed_parts = share.headroom_parts() + if bytes > SMALL_BYTES { SMALL_RESERVE_PARTS } else { 0 };

        claimed.saturating_add(wanted) <= (PARTS - closed_parts) * part_bytes
    }

    /// Counts `bytes` whether or not they fit: for memory that is already in use, or for work that must not wait.
    pub(crate) fn charge(self: &Arc<Self>, share: BudgetShare, bytes: usize) -> BudgetPermit {
        self.shares[share as usize].used_bytes.fetch_add(bytes, Ordering::SeqCst);
        BudgetPermit { budget: Arc::clone(self), share, bytes }
    }

    /// Reserves `bytes` if they fit now, even ahead of waiters.
    pub(crate) fn try_reserve(self: &Arc<Self>, share: BudgetShare, bytes: usize) -> Option<BudgetPermit> {
        self.has_room(share, bytes).then(|| self.charge(share, bytes))
    }

    /// Counts a NATS request that has arrived.
    ///
    /// # Errors
    /// If it does not fit, returns a permit for its subjects alone. The caller must then replace the content with
    /// [`OVERLOADED_HEADER`].
    pub(crate) fn admit_message(
        self: &Arc<Self>,
        subject_bytes: usize,
        content_bytes: usize,
    ) -> Result<BudgetPermit, BudgetPermit> {
        let bytes = QUEUED_MESSAGE_BYTES + subject_bytes;
        self.try_reserve(BudgetShare::Incoming, bytes + content_bytes).ok_or_else(|| {
            self.record_rejection(BudgetShare::Incoming);
            self.charge(BudgetShare::Incoming, bytes)
        })
    }

    /// Counts a message between nodes, unless it is too small to be worth the cost.
    pub(crate) fn charge_replication(self: &Arc<Self>, bytes: usize) -> Option<BudgetPermit> {
        (bytes > SMALL_BYTES).then(|| self.charge(BudgetShare::Replication, bytes))
    }

    /// Reserves `bytes` after the share's earlier waiters. Returns `None`, and counts a rejection, if that takes longer
    /// than `timeout`.
    pub(crate) async fn reserve(
        self: &Arc<Self>,
        share: BudgetShare,
        bytes: usize,
        timeout: Duration,
    ) -> Option<BudgetPermit> {
        if !self.has_waiters(share)
            && let Some(permit) = self.try_reserve(share, bytes)
        {
            return Some(permit);
        }

        // Boxed, so that the rare wait does not enlarge the caller's future.
        let permit = Box::pin(tokio::time::timeout(timeout, self.wait_in_queue(share, bytes))).await.ok();
        if permit.is_none() {
            self.record_rejection(share);
        }

        permit
    }

    async fn wait_in_queue(self: &Arc<Self>, share: BudgetShare, bytes: usize) -> BudgetPermit {
        let state = &self.shares[share as usize];
        let _counted = [WaiterCount::new(&state.waiters), WaiterCount::new(&self.waiters)];
        let _first = state.queue.lock().await;

        loop {
            // Created before the check, so that a release in between is not missed.
            let released = pin!(self.released.notified());

            if let Some(permit) = self.try_reserve(share, bytes) {
                return permit;
            }

            released.await;
        }
    }

    /// Whether work is waiting for this share.
    pub(crate) fn has_waiters(&self, share: BudgetShare) -> bool {
        self.shares[share as usize].waiters.load(Ordering::Relaxed) > 0
    }

    /// Whether work is waiting for any share.
    #[cfg(feature = "http")]
    pub(crate) fn is_contended(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }

    /// Counts work that was turned away because this share had no room.
    pub(crate) fn record_rejection(&self, share: BudgetShare) {
        self.shares[share as usize].rejections.fetch_add(1, Ordering::Relaxed);
    }

    #[cfg(feature = "http")]
    pub(crate) fn rejections(&self, share: BudgetShare) -> u64 {
        self.shares[share as usize].rejections.load(Ordering::Relaxed)
    }

    fn release(&self, share: BudgetShare, bytes: usize) {
        self.shares[share as usize].used_bytes.fetch_sub(bytes, Ordering::SeqCst);

        if self.waiters.load(Ordering::SeqCst) > 0 {
            self.released.notify_waiters();
        }
    }
}

/// Counts a waiter until it is admitted or gives up.
struct WaiterCount<'a>(&'a AtomicUsize);

impl<'a> WaiterCount<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count)
    }
}

impl Drop for WaiterCount<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Bytes that count against a budget until this is dropped.
#[derive(Debug)]
#[must_use]
pub(crate) struct BudgetPermit {
    budget: Arc<AdmissionBudget>,
    share: BudgetShare,
    bytes: usize,
}

impl BudgetPermit {
    /// Replaces an estimate by the actual size, whether or not that fits.
    pub(crate) fn resize(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.budget.shares[self.share as usize].used_bytes.fetch_add(bytes, Ordering::SeqCst);
            self.budget.release(self.share, std::mem::replace(&mut self.bytes, bytes));
        }
    }

    /// Returns `data`, counted at its length until its last clone is dropped. This follows the data into the write
    /// queue of a library. Do not use it for data that a service might store.
    pub(crate) fn attach(mut self, data: Bytes) -> Bytes {
        self.resize(data.len());
        Bytes::from_owner(CountedBytes { data, _permit: self })
    }
}

impl Drop for BudgetPermit {
    fn drop(&mut self) {
        self.budget.release(self.share, self.bytes);
    }
}

struct CountedBytes {
    data: Bytes,
    _permit: BudgetPermit,
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures::FutureExt;

    use super::*;

    const MIB: usize = 1 << 20;
    const TIMEOUT: Duration = Duration::from_secs(1);

    fn fill(budget: &Arc<AdmissionBudget>, share: BudgetShare, bytes: usize) -> Vec<BudgetPermit> {
        std::iter::from_fn(|| budget.try_reserve(share, bytes)).collect()
    }

    #[test]
    fn a_full_share_leaves_room_for_small_requests_and_for_the_other_shares() {
        let budget = AdmissionBudget::with_room_for(BudgetShare::Calls, 16 * MIB);
        let large = fill(&budget, BudgetShare::Calls, MIB);
        let small = fill(&budget, BudgetShare::Calls, 1024);
        assert_eq!((large.len(), small.len()), (16, 4096));

        let others = [
            BudgetShare::Connections,
            BudgetShare::Incoming,
            BudgetShare::Responses,
            BudgetShare::Outgoing,
            BudgetShare::SmallBatches,
        ];

        let others = others.map(|share| fill(&budget, share, MIB / 4));
        assert!(others.iter().all(|permits| permits.len() == 8));

        let others = [BudgetShare::Requests, BudgetShare::Parked].map(|share| fill(&budget, share, MIB / 4));
        assert!(others.iter().all(|permits| permits.len() == 4));
        assert_eq!(BudgetShare::ALL.map(|share| budget.used_bytes(share)).iter().sum::<usize>(), 32 * MIB);
    }

    #[test]
    fn http_bodies_and_parked_requests_leave_room_for_large_calls() {
        for (share, held, calls) in [(BudgetShare::Requests, 9, 8), (BudgetShare::Parked, 11, 6)] {
            let budget = AdmissionBudget::new(32 * MIB);
            let permits = fill(&budget, share, MIB);
            assert_eq!((permits.len(), fill(&budget, BudgetShare::Calls, MIB).len()), (held, calls), "{share:?}");
        }
    }

    #[cfg(feature = "http")]
    #[test]
    fn values_in_flight_get_less_memory_as_the_budget_fills() {
        let budget = AdmissionBudget::new(32 * MIB);
        let limits = [0, 20, 40].map(|used_mib| {
            let _used = budget.charge(BudgetShare::BatchResponses, used_mib * MIB);
            budget.in_flight_limit_bytes() / MIB
        });

        assert_eq!(limits, [16, 6, 2]);
    }

    #[test]
    fn a_request_larger_than_the_budget_is_admitted_alone() {
        let budget = AdmissionBudget::new(MIB);
        assert_eq!(fill(&budget, BudgetShare::BatchResponses, 32 * MIB).len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_are_admitted_in_order_or_time_out() {
        let budget = AdmissionBudget::new(0);
        let holder = budget.charge(BudgetShare::Requests, 1);
        let mut first = pin!(budget.reserve(BudgetShare::Requests, 1, TIMEOUT));
        assert!(first.as_mut().now_or_never().is_none());

        drop(holder);
        let mut second = pin!(budget.reserve(BudgetShare::Requests, 1, TIMEOUT));
        assert!(second.as_mut().now_or_never().is_none(), "overtook the first waiter");

        let _admitted = first.await.unwrap();
        assert!(second.await.is_none() && !budget.has_waiters(BudgetShare::Requests));
    }

    #[test]
    fn attached_data_counts_until_its_last_clone_is_dropped() {
        let budget = AdmissionBudget::new(MIB);
        let data = budget.charge(BudgetShare::Outgoing, 100).attach(Bytes::from_static(b"value"));
        let part = data.slice(1..);

        drop(data);
        assert_eq!((&part[..], budget.used_bytes(BudgetShare::Outgoing)), (&b"alue"[..], 5));

        drop(part);
        assert_eq!(budget.used_bytes(BudgetShare::Outgoing), 0);
    }
}
