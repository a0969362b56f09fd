//! How far the records of the write-ahead log have got. Does no I/O.
//!
//! Each record, and each pause of the log, gets the next *ticket*. A counter holds the last ticket that has reached its
//! stage, and never decreases. The counters are always in this order:
//!
//! ```text
//! synced, durable <= flushed <= taken <= issued
//!                   released, backlog <= issued
//! ```
//!
//! No other order holds. `released` trails `flushed` while the log is behind, and passes `taken` when a stalled write is
//! abandoned. `durable` trails `synced` while the files are outdated, and leads it at the end of a sync.
//!
//! The counters are atomic, so that an acknowledgement can check its ticket without a lock. Those that must agree with
//! the queue or the log's health are used only under the lock of the log's state. Their methods take that state as proof.

use std::sync::atomic::{AtomicU64, Ordering};

use super::wal::WalState;
#[cfg(feature = "guard-switches")]
use crate::replica::Validate;

/// The counters of one log. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Tickets {
    /// Given to a queued record, or to a pause.
    issued: AtomicU64,
    /// Issued while the queue was long or the log was behind.
    backlog: AtomicU64,
    /// Taken from the queue by a flush.
    taken: AtomicU64,
    /// Its flush has returned.
    flushed: AtomicU64,
    /// No longer delays an acknowledgement.
    released: AtomicU64,
    /// Covered by a sync that has returned, even with an error.
    synced: AtomicU64,
    /// Synced together with a stamp that marks the files as usable.
    durable: AtomicU64,
}

// Under the lock of the log's state.
impl Tickets {
    /// Runs for every write. It only raises the highest counter, so it cannot break the order and does not validate.
    pub(super) fn issue(&self, state: &WalState, is_backlog: bool) {
        // The lock excludes other writers, so this needs no atomic addition.
        let ticket = self.last_issued(state) + 1;
        self.issued.store(ticket, Ordering::Release);

        if is_backlog {
            self.backlog.store(ticket, Ordering::SeqCst);
        }
    }

    pub(super) fn last_issued(&self, _: &WalState) -> u64 {
        self.issued.load(Ordering::Acquire)
    }

    pub(super) fn last_flushed(&self, _: &WalState) -> u64 {
        self.flushed.load(Ordering::Acquire)
    }

    /// The oldest ticket that is queued or being flushed.
    pub(super) fn first_unflushed(&self, state: &WalState) -> Option<u64> {
        let flushed = self.last_flushed(state);
        (flushed < self.last_issued(state)).then_some(flushed + 1)
    }

    pub(super) fn is_durable(&self, _: &WalState, ticket: u64) -> bool {
        self.durable.load(Ordering::Acquire) >= ticket
    }

    /// The caller must also hold `flushing`.
    pub(super) fn mark_flushed(&self, _: &WalState, ticket: u64) {
        self.flushed.store(ticket, Ordering::Release);

        #[cfg(feature = "guard-switches")]
        self.validate();
    }

    /// The caller must also hold `syncing`.
    pub(super) fn mark_durable(&self, _: &WalState, ticket: u64) {
        self.durable.store(ticket, Ordering::Release);

        #[cfg(feature = "guard-switches")]
        self.validate();
    }
}

// Without that lock.
impl Tickets {
    pub(super) fn last_backlog(&self) -> u64 {
        self.backlog.load(Ordering::SeqCst)
    }

    pub(super) fn is_taken(&self, ticket: u64) -> bool {
        self.taken.load(Ordering::SeqCst) >= ticket
    }

    pub(super) fn is_released(&self, ticket: u64) -> bool {
        self.released.load(Ordering::SeqCst) >= ticket
    }

    pub(super) fn is_synced(&self, ticket: u64) -> bool {
        self.synced.load(Ordering::SeqCst) >= ticket
    }

    /// The caller must hold `flushing`.
    pub(super) fn mark_taken(&self, ticket: u64) {
        self.taken.store(ticket, Ordering::SeqCst);

        #[cfg(feature = "guard-switches")]
        self.validate();
    }

    /// An earlier ticket changes nothing, as when a stalled flush returns.
    pub(super) fn mark_released(&self, ticket: u64) {
        self.released.fetch_max(ticket, Ordering::SeqCst);

        #[cfg(feature = "guard-switches")]
        self.validate();
    }

    pub(super) fn mark_synced(&self, ticket: u64) {
        self.synced.fetch_max(ticket, Ordering::SeqCst);

        #[cfg(feature = "guard-switches")]
        self.validate();
    }
}

#[cfg(feature = "guard-switches")]
impl Validate for Tickets {
    fn assert_invariants(&self) {
        ensure_order(&self.taken, &self.issued, "a taken ticket was issued");
        ensure_order(&self.flushed, &self.taken, "a flushed ticket was taken");
        ensure_order(&self.synced, &self.flushed, "a synced ticket was flushed");
        ensure_order(&self.durable, &self.flushed, "a durable ticket was flushed");
        ensure_order(&self.released, &self.issued, "a released ticket was issued");
        ensure_order(&self.backlog, &self.issued, "a backlog ticket was issued");
    }
}

/// Reads the lower counter first, because other threads may raise both meanwhile.
#[cfg(feature = "guard-switches")]
fn ensure_order(lower: &AtomicU64, upper: &AtomicU64, name: &str) {
    let lower = lower.load(Ordering::SeqCst);
    let upper = upper.load(Ordering::SeqCst);

    assert!(lower <= upper, "invariant broken: {name}; {lower} > {upper}");
}

#[cfg(test)]
#[cfg(feature = "guard-switches")]
mod tests {
    use std::io;
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use crate::node::persistence::wal::Wal;
    use crate::types::PartitionId;

    /// The panic message of a step on a log that has queued ticket 1.
    fn panic_of(step: impl FnOnce(&Wal)) -> io::Result<String> {
        let folder = tempfile::tempdir()?;
        let wal = Wal::for_test(folder.path())?;
        assert_eq!(wal.log_changes(PartitionId::new(0), &[]), 1);

        let panic = catch_unwind(AssertUnwindSafe(|| step(&wal))).err();
        Ok(panic.and_then(|panic| panic.downcast_ref::<String>().cloned()).unwrap_or_default())
    }

    #[test]
    fn a_ticket_that_skips_a_stage_breaks_an_invariant() -> io::Result<()> {
        assert!(panic_of(|wal| wal.tickets.mark_taken(2))?.contains("a taken ticket was issued"));
        assert!(panic_of(|wal| wal.tickets.mark_flushed(&wal.state(), 1))?.contains("a flushed ticket was taken"));
        assert!(panic_of(|wal| wal.tickets.mark_synced(1))?.contains("a synced ticket was flushed"));
        assert!(panic_of(|wal| wal.tickets.mark_durable(&wal.state(), 1))?.contains("a durable ticket was flushed"));
        assert!(panic_of(|wal| wal.tickets.mark_released(2))?.contains("a released ticket was issued"));

        Ok(())
    }

    #[test]
    fn a_ticket_that_was_released_before_its_flush_stays_released() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let wal = Wal::for_test(folder.path())?;
        let earlier = wal.log_changes(PartitionId::new(0), &[]);
        let later = wal.log_changes(PartitionId::new(0), &[]);

        wal.tickets.mark_released(later);
        wal.tickets.mark_released(earlier);

        assert!(wal.tickets.is_released(later));
        assert_eq!(wal.tickets.first_unflushed(&wal.state()), Some(earlier));

        Ok(())
    }
}
