//! Drives the ring state machine: `runner` runs successive incarnations, `session` is the event loop of one, and
//! `executor` executes its actions.
//!
//! The event loop never waits for I/O, because a stalled loop does not renew the lease. Slow work runs in tasks, and
//! its outcome returns as an input. Start at `runner`.

mod executor;
mod memory;
mod node_persistence;
mod operations;
mod runner;
mod session;

pub use runner::NodeError;
pub(super) use runner::NodeRunner;
pub(super) use session::NodeCommand;
