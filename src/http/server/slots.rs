//! Bounds the number of open connections, and with it the descriptors and the memory of idle ones.
//!
//! When all slots are taken, a new connection replaces the one that has been idle longest. If none is idle, it keeps
//! the *spare* slot with which it was accepted, which lasts for one probe or one `overloaded` response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout};

/// Number of connections that may be open beyond the limit.
const SPARE_SLOTS: usize = 32;
/// Connections get this fraction (1/n) of the descriptors. The rest is reserved for NATS, databases and data files.
const DESCRIPTOR_DIVISOR: u64 = 2;
/// Idle connections may hold this fraction (1/n) of the admission budget.
const IDLE_MEMORY_DIVISOR: usize = 4;
/// Memory of an idle connection: its task and socket, and with TLS the keys and the record buffer.
const IDLE_BYTES: usize = 1536;
const IDLE_TLS_BYTES: usize = 12 * 1024;
/// A connection that has been idle for less than this is not replaced, because its request is probably in transit.
const REPLACEABLE_AFTER: Duration = Duration::from_millis(500);
/// How long to wait for a replaced connection to close. It stays open if a request has just arrived.
const REPLACE_TIMEOUT: Duration = Duration::from_millis(250);
const REPLACE_ATTEMPTS: usize = 8;

/// The number of connections for which there are descriptors and memory, at most `connections_max`.
pub(super) fn slot_count(connections_max: usize, descriptors: Option<u64>, budget_bytes: usize, is_tls: bool) -> usize {
    let by_descriptors = descriptors.and_then(|limit| usize::try_from(limit / DESCRIPTOR_DIVISOR).ok());
    let by_descriptors = by_descriptors.unwrap_or(usize::MAX).saturating_sub(SPARE_SLOTS);
    let by_memory = budget_bytes / IDLE_MEMORY_DIVISOR / if is_tls { IDLE_TLS_BYTES } else { IDLE_BYTES };

    connections_max.min(by_descriptors).min(by_memory).clamp(1, Semaphore::MAX_PERMITS)
}

/// The right to keep one connection open.
pub(super) struct ConnectionSlot {
    /// `None` once it is released.
    permit: Option<OwnedSemaphorePermit>,
    pub(super) is_spare: bool,
}

impl ConnectionSlot {
    pub(super) fn release(&mut self) {
        self.permit = None;
    }
}

#[derive(Default)]
struct IdleConnections {
    last_number: u64,
    /// When each became idle, oldest first. Dropping the sender tells the connection to close.
    by_number: BTreeMap<u64, (Instant, oneshot::Sender<()>)>,
}

/// The slots of one listener.
pub(super) struct ConnectionSlots {
    regular: Arc<Semaphore>,
    spare: Arc<Semaphore>,
    idle: Mutex<IdleConnections>,
}

impl ConnectionSlots {
    pub(super) fn new(count: usize) -> Self {
        let regular = Arc::new(Semaphore::new(count));
        let spare = Arc::new(Semaphore::new(SPARE_SLOTS));
        Self { regular, spare, idle: Mutex::default() }
    }

    fn idle(&self) -> MutexGuard<'_, IdleConnections> {
        self.idle.lock()
    }

    /// Waits for a spare slot. Every connection starts with one, and gives it up within seconds.
    pub(super) async fn spare(&self) -> ConnectionSlot {
        ConnectionSlot { permit: Arc::clone(&self.spare).acquire_owned().await.ok(), is_spare: true }
    }

    /// Exchanges a spare slot for a regular one, if one is free or an idle connection can be closed.
    pub(super) async fn promote(&self, slot: &mut ConnectionSlot) {
        if !slot.is_spare {
            return;
        }

        let mut permit = Arc::clone(&self.regular).try_acquire_owned().ok();
        for _ in 0..REPLACE_ATTEMPTS {
            if permit.is_some() || !self.close_longest_idle() {
                break;
            }

            let freed = Box::pin(timeout(REPLACE_TIMEOUT, Arc::clone(&self.regular).acquire_owned()));
            permit = freed.await.ok().and_then(Result::ok);
        }

        if permit.is_some() {
            *slot = ConnectionSlot { permit, is_spare: false };
        }
    }

    fn close_longest_idle(&self) -> bool {
        let mut idle = self.idle();
        let oldest = idle.by_number.first_entry().filter(|entry| entry.get().0.elapsed() >= REPLACEABLE_AFTER);
        oldest.map(|entry| entry.remove()).is_some()
    }

    /// Lists the caller's connection as idle until the future is dropped. Completes if the connection must close to
    /// free its slot.
    pub(super) async fn replaced(&self) {
        let (sender, closed) = oneshot::channel();
        let _listed = {
            let mut idle = self.idle();
            idle.last_number += 1;

            let number = idle.last_number;
            idle.by_number.insert(number, (Instant::now(), sender));
            IdleListing { slots: self, number }
        };

        let _ = closed.await;
    }
}

struct IdleListing<'a> {
    slots: &'a ConnectionSlots,
    number: u64,
}

impl Drop for IdleListing<'_> {
    fn drop(&mut self) {
        self.slots.idle().by_number.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcest_resource_limits_the_connections() {
        let budget_bytes = 24 << 20;
        assert_eq!(slot_count(4096, None, budget_bytes, false), 4096);
        assert_eq!(slot_count(4096, Some(1024), budget_bytes, false), 480);
        assert_eq!(slot_count(4096, Some(65_536), budget_bytes, true), 512);
        assert_eq!(slot_count(0, Some(16), 0, false), 1);
    }
}
