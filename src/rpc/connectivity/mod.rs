//! Keeps a data connection usable when the network fails in part. A connection is healthy if the peers and JetStream
//! answer requests of real size on it; being connected proves nothing.
//!
//! `monitor` probes one peer at a time. If a probe stays unanswered, it takes a `survey` of what each server reaches.
//! The pure function in `decision` then chooses to stay, to change server or to yield, and names the `fault`. `peers`
//! selects the peers to probe, and the survey keeps a node with the last replica from yielding. Only processes on real
//! NATS run this. Start at `decision::decide`.

#![allow(clippy::disallowed_methods)] // Real time is fine here: these timers never grant ownership.

mod decision;
mod fault;
mod monitor;
mod peers;
mod survey;
#[cfg(test)]
mod tests;

pub(crate) use fault::NetworkFault;
pub(crate) use monitor::{ConnectivityMonitor, NetworkStatus};
pub(crate) use peers::{Participant, RingPeers};
