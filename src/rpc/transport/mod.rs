//! The implementations of `Bus`, and the NATS micro-service protocol on top of it.
//!
//! Both buses reject a message while disconnected instead of queueing it, and bound the unread messages of each
//! subscription. Only `nats` may use the NATS client library. Start there.
//!
//! - `nats`: the bus over a real connection.
//! - `mem`: the in-memory fake, with injected faults.
//! - `micro`: responds to `nats micro` discovery requests.

pub(crate) mod mem;
pub(crate) mod micro;
pub(crate) mod nats;
