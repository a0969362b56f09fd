//! A stand-in for a ring: the same processes and messages, with an empty handler. Its throughput is the *ceiling* of a
//! row in `make table`.
//!
//! The stand-in does the work that every implementation of the API must do. Each caller awaits its own response, a key
//! is hashed to find its node, and all bytes are copied into messages and sent through NATS. It has no storage,
//! ownership, leases, deduplication, metrics or retries, and no task or timer per request.
//!
//! `load` and `front` send requests through a `connection` to a `node`, which passes writes to its `replication` links.
//! `wire` defines the messages.

mod connection;
mod front;
pub(crate) mod load;
pub(crate) mod node;
mod replication;
pub(crate) mod wire;

use std::sync::{Mutex, MutexGuard, PoisonError};

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
