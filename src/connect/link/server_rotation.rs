//! Takes the servers in turn, for a reconnect that must not return to the same one.
//!
//! The client picks at random among the servers with the fewest failed attempts. That can be the current server every
//! time, for example after the others have been restarted.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use async_nats::{ReconnectToServer, Server};

#[derive(Default)]
pub(in crate::connect) struct ServerRotation {
    is_requested: AtomicBool,
    turn: AtomicUsize,
}

impl ServerRotation {
    /// Applies to the next connection attempt only. If that fails, the client picks a server as usual.
    pub(in crate::connect) fn request(&self) {
        self.is_requested.store(true, Ordering::Relaxed);
    }

    /// Returns `None` to leave the choice to the client.
    pub(super) fn pick(&self, mut pool: Vec<Server>) -> Option<ReconnectToServer> {
        if !self.is_requested.swap(false, Ordering::Relaxed) {
            return None;
        }

        // A cluster may advertise addresses that this client cannot reach, and each would cost a timeout.
        pool.retain(|server| !server.is_discovered || server.did_connect || server.failed_attempts == 0);
        let index = self.turn.fetch_add(1, Ordering::Relaxed).checked_rem(pool.len())?;

        Some(ReconnectToServer { addr: pool.swap_remove(index).addr, delay: None })
    }
}
