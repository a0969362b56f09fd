//! Grants, which authorise a node to act for a partition, and the gate, which closes automatically when the node's
//! lease expires.
//!
//! A node has one `Gate`, and each of its grants has a `Validity` that refers to it. Every check reads the clock, so a
//! grant stops being current on time even if the node's main loop is stuck. Start at `Grant::is_current`.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::change_log::ChangeLog;
use crate::types::guard::{self, Guard};
use crate::types::{Clock, Epoch, FencingToken, PartitionId, Time};

/// Tracks whether the node's lease allows it to act. The gate stays open for 3/4 of a lease, by the node's own clock,
/// after the last acknowledged heartbeat was sent.
///
/// The gate is checked before each request executes and again before its response is sent. For a limited time after it
/// closes, the node is suspended and may serve only requests that all in-sync replicas confirm.
pub struct Gate {
    /// When the gate closes. Zero if it was closed explicitly or never opened.
    open_until_nanos: AtomicU64,
    /// How long the node may serve with replica confirmation after the gate closes.
    suspension_limit_nanos: AtomicU64,
    clock: Arc<dyn Clock>,
}

impl Gate {
    /// Creates a closed gate that allows no suspension.
    pub fn closed(clock: Arc<dyn Clock>) -> Arc<Self> {
        Self::with_suspension(clock, Duration::ZERO)
    }

    /// Creates a closed gate that allows `suspension_limit` of suspension after it expires. An explicit `close` allows
    /// none.
    pub fn with_suspension(clock: Arc<dyn Clock>, suspension_limit: Duration) -> Arc<Self> {
        let suspension_limit_nanos = AtomicU64::new((Time::ZERO + suspension_limit).as_nanos());
        Arc::new(Self { open_until_nanos: AtomicU64::new(0), suspension_limit_nanos, clock })
    }

    /// Changes the suspension limit. A suspension that has begun is never extended, because other nodes may already be
    /// waiting for its end.
    pub(crate) fn set_suspension_limit(&self, limit: Duration) {
        let limit_nanos = (Time::ZERO + limit).as_nanos();

        if self.is_open() {
            self.suspension_limit_nanos.store(limit_nanos, Ordering::SeqCst);
        } else {
            self.suspension_limit_nanos.fetch_min(limit_nanos, Ordering::SeqCst);
        }
    }

    /// Keeps the gate open until `deadline`. A time in the past closes it.
    pub fn open_until(&self, deadline: Time) {
        self.open_until_nanos.store(deadline.as_nanos(), Ordering::SeqCst);
    }

    /// Closes the gate immediately and ends any suspension.
    pub fn close(&self) {
        self.open_until_nanos.store(0, Ordering::SeqCst);
    }

    /// Whether the node may act now.
    pub fn is_open(&self) -> bool {
        self.clock.now().as_nanos() < self.open_until_nanos.load(Ordering::SeqCst)
    }

    /// Whether the node may serve requests that all in-sync replicas confirm: the gate was not closed explicitly, and
    /// the suspension limit has not passed.
    pub fn is_within_suspension(&self) -> bool {
        !self.suspension_margin().is_zero()
    }

    /// Time until the suspension limit if no further heartbeat succeeds; zero if the node may not serve at all.
    pub fn suspension_margin(&self) -> Duration {
        let open_until = self.open_until_nanos.load(Ordering::SeqCst);
        if open_until == 0 {
            return Duration::ZERO;
        }

        let limit = Duration::from_nanos(self.suspension_limit_nanos.load(Ordering::SeqCst));

        // The guard always holds in production. A test can disable it to prove the limit necessary; the limit is then
        // longer than any test runs.
        let limit = if guard::holds(Guard::SuspendLimit) { limit } else { limit * 1000 };
        (Time::from_nanos(open_until) + limit).since(self.clock.now())
    }

    /// When the gate closes, which may be in the past. `None` if it was closed explicitly or never opened.
    pub(crate) fn closes_at(&self) -> Option<Time> {
        let open_until = self.open_until_nanos.load(Ordering::SeqCst);
        (open_until > 0).then(|| Time::from_nanos(open_until))
    }

    /// How long the gate stays open without a further heartbeat; zero when closed.
    pub fn margin(&self) -> Duration {
        Time::from_nanos(self.open_until_nanos.load(Ordering::SeqCst)).since(self.clock.now())
    }
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("margin", &self.margin()).finish()
    }
}

/// The validity of one grant. It is revoked when the partition is handed off or lost, even if the gate is still open.
#[derive(Debug)]
pub struct Validity {
    revoked: AtomicBool,
    started: AtomicBool,
    is_takeover: AtomicBool,
    gate: Arc<Gate>,
}

impl Validity {
    /// Creates a validity that holds while the gate is open, until it is revoked.
    pub fn new(gate: Arc<Gate>) -> Arc<Self> {
        Arc::new(Self {
            revoked: AtomicBool::new(false),
            started: AtomicBool::new(false),
            is_takeover: AtomicBool::new(false),
            gate,
        })
    }

    pub(crate) fn mark_started(&self) {
        self.started.store(true, Ordering::SeqCst);
    }

    pub(crate) fn mark_takeover(&self) {
        self.is_takeover.store(true, Ordering::SeqCst);
    }

    /// Revokes the grant permanently.
    pub fn revoke(&self) {
        self.revoked.store(true, Ordering::SeqCst);
    }

    /// Whether the grant is unrevoked and the gate is open.
    pub fn holds(&self) -> bool {
        !self.revoked.load(Ordering::SeqCst) && self.gate.is_open()
    }

    /// Whether the grant is unrevoked and the suspension limit has not passed.
    fn may_be_confirmed(&self) -> bool {
        !self.revoked.load(Ordering::SeqCst) && self.gate.is_within_suspension()
    }
}

/// The right to act for one partition in one epoch.
///
/// The ring passes grants to the methods of a [`Service`](super::Service). Background work can keep a clone.
///
/// # Examples
/// ```no_run
/// # use nats_ring::{BoxError, FencingToken, Grant, PartitionId};
/// # async fn run_next_job(_: PartitionId, _: &FencingToken) -> Result<(), BoxError> { Ok(()) }
/// async fn run_jobs(grant: Grant) -> Result<(), BoxError> {
///     while grant.is_current() {
///         // The database checks the token, in case ownership has moved since the line above.
///         run_next_job(grant.partition, &grant.token).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Grant {
    /// The partition that the grant covers.
    pub partition: PartitionId,
    /// The fencing token to send with writes to an external store.
    pub token: FencingToken,
    validity: Arc<Validity>,
    log: Option<Arc<dyn ChangeLog>>,
}

impl Grant {
    /// Creates a grant that is current as long as `validity` holds.
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn new(partition: PartitionId, token: FencingToken, validity: Arc<Validity>) -> Self {
        Self { partition, token, validity, log: None }
    }

    /// Attaches the partition's replication log.
    #[must_use]
    #[cfg_attr(feature = "internals", visibility::make(pub))]
    pub(crate) fn with_log(self, log: Arc<dyn ChangeLog>) -> Self {
        Self { log: Some(log), ..self }
    }

    /// The log that replicates the partition's changes; `None` if the partition is not replicated.
    pub fn log(&self) -> Option<&dyn ChangeLog> {
        self.log.as_deref()
    }

    /// A weak reference to the log, usable while the grant is held elsewhere.
    pub(crate) fn weak_log(&self) -> Option<Weak<dyn ChangeLog>> {
        self.log.as_ref().map(Arc::downgrade)
    }

    /// The partition's epoch.
    pub fn epoch(&self) -> Epoch {
        self.token.epoch
    }

    /// Whether this node may still act for the partition in this epoch, according to its local state.
    ///
    /// The process can be paused right after this check. Send [`Grant::token`] with every write to an external store,
    /// and have the store reject lower tokens ([`FencingToken::admits`]).
    pub fn is_current(&self) -> bool {
        self.validity.holds()
    }

    /// Whether the node has begun to serve the partition, shortly after `on_own`. Until then, the previous owner can
    /// resume with the state that it handed off, so background work should not change that state.
    pub fn has_started(&self) -> bool {
        self.validity.started.load(Ordering::SeqCst)
    }

    /// Whether the partition has been handed off or lost. A grant that is neither current nor revoked becomes current
    /// again if the node renews its lease.
    pub fn is_revoked(&self) -> bool {
        self.validity.revoked.load(Ordering::SeqCst)
    }

    /// Whether the partition was recovered from its replicas, and not handed off. Its last owner may have crashed.
    pub(crate) fn is_takeover(&self) -> bool {
        self.validity.is_takeover.load(Ordering::SeqCst)
    }

    /// Like `is_current`, given a reading of the gate's clock.
    pub(crate) fn is_current_at(&self, now: Time) -> bool {
        let Validity { revoked, gate, .. } = &*self.validity;
        !revoked.load(Ordering::SeqCst) && gate.closes_at().is_some_and(|closes_at| now < closes_at)
    }

    /// Whether this node may serve a request while suspended, provided that all in-sync replicas then confirm it
    /// ([`ChangeLog::confirm`]). Requires at least one follower, and that the suspension limit has not passed.
    pub(crate) fn may_be_confirmed(&self) -> bool {
        self.validity.may_be_confirmed() && self.log().is_some_and(|log| log.copies().in_sync > 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ManualClock;
    use crate::types::guard::without;

    #[test]
    fn suspension_ends_ten_leases_after_the_last_heartbeat() {
        let clock = Arc::new(ManualClock::default());
        let lease = Duration::from_secs(1);
        let gate = Gate::with_suspension(clock.clone(), lease * 10 - lease * 3 / 4);
        assert!(!gate.is_within_suspension(), "the gate has never been open");

        gate.open_until(clock.now() + lease * 3 / 4);
        clock.advance(lease * 10 - Duration::from_millis(1));
        assert!(!gate.is_open() && gate.is_within_suspension());

        clock.advance(Duration::from_millis(1));
        assert!(!gate.is_within_suspension());

        {
            let _off = without(&[Guard::SuspendLimit]);
            assert!(gate.is_within_suspension());
        }

        gate.open_until(clock.now() + lease);
        gate.close();
        assert!(!gate.is_within_suspension(), "an explicit close allows no suspension");
    }
}
