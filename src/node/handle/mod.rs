//! The public API of a node: `NodeBuilder` starts it, and `Ring` provides calls, status, health and the journal.
//!
//! A node drains when its last `Ring` is dropped, so its own tasks hold only a `WeakRing`. Start at `builder`, then
//! `ring`.

mod builder;
mod journal;
mod monitor;
mod network;
mod queries;
mod report;
mod ring;
mod roll_call;
mod self_probe;
mod share;

pub use builder::{NodeBuilder, StartError};
pub use queries::Queries;
pub use ring::{Ring, WeakRing};
