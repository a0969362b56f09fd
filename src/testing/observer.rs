//! Externally visible events of a test ring: store writes, published messages, and changes of connections and
//! processes.
//!
//! The fakes report these events to an [`Observer`] in the order they occur. The nodes are unaware of it.
//!
//! The crate's own simulation checks the protocol with these events. They carry the *true time* (simulated time without
//! clock drift) and the node's own clock reading, and do not rely on what a node believes about its state.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::link::Link;
use crate::coord::{CasError, Revision};
use crate::rpc::Message;
use crate::types::{NodeName, PartitionId, Time};

/// Receives a ring's events. Set it with [`super::TestRingBuilder::observer`].
pub trait Observer: Send + Sync + 'static {
    /// Called for each event as it occurs. `at` is the true time since the ring was built. Must return quickly and must
    /// not call into the ring, which is in the middle of an operation.
    fn saw(&self, at: Duration, event: &Observed<'_>);
}

/// One process of a node. A restart under the same name is a new process.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeProcess {
    /// The node's name.
    pub node: NodeName,
    /// The sequence number among processes with that name, from 1.
    pub number: u32,
}

impl fmt::Display for NodeProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.node, self.number)
    }
}

/// A compare-and-set write to the store.
#[derive(Debug, Clone)]
pub struct ObservedWrite {
    /// The sequence number among all writes of the ring, from 1, in sending order.
    pub number: u64,
    /// The sender.
    pub by: NodeProcess,
    /// Whether it used the heartbeat connection, which also carries evictions.
    pub heartbeat: bool,
    /// The key written.
    pub key: String,
    /// The revision that the key must have for the write to apply.
    pub expected: Revision,
    /// The record, encoded: see [`crate::coord::Record::decode`].
    pub value: Bytes,
    /// When it was sent, in true time since the ring was built.
    pub sent_at: Duration,
    /// When it was sent, on its sender's own clock.
    pub sent_local: Time,
}

/// An observed event.
#[derive(Debug)]
pub enum Observed<'a> {
    /// A node sent a write.
    Sent(&'a ObservedWrite),
    /// The store applied or rejected a write. This may happen long after the sender has timed out, and the sender may
    /// never learn the outcome. A write lost in transit produces no such event.
    Decided {
        /// The write.
        write: &'a ObservedWrite,
        /// The store's decision.
        outcome: &'a Result<Revision, CasError>,
    },
    /// A node received the result of its write, or timed out.
    Answered {
        /// The write.
        write: &'a ObservedWrite,
        /// The result that the node saw.
        outcome: &'a Result<Revision, CasError>,
        /// The current time on the node's clock.
        local: Time,
    },
    /// The store changed other than by a node's compare-and-set.
    Store(StoreChange),
    /// A message or reply was published. This does not imply delivery.
    Published {
        /// The publisher; `None` for a client.
        by: Option<&'a NodeProcess>,
        /// The current time on the publisher's clock. A client's clock has no drift.
        local: Time,
        /// The message.
        message: &'a Message,
    },
    /// The state of a node's connections changed.
    Connection {
        /// The node.
        of: &'a NodeProcess,
        /// The new state of the data connection.
        link: Link,
        /// The new state of the heartbeat connection.
        heartbeat: Link,
    },
    /// A node parked a request.
    HeldBack {
        /// The node.
        by: &'a NodeProcess,
        /// The request's partition.
        partition: PartitionId,
        /// The number of requests now parked for the partition.
        held: usize,
    },
    /// A message reached the simulated NATS server, and its subject has no subscriber.
    Unheard {
        /// The publisher; `None` for a client.
        by: Option<&'a NodeProcess>,
        /// The message.
        message: &'a Message,
    },
    /// The state of a process changed.
    Process {
        /// The process.
        of: &'a NodeProcess,
        /// The change.
        change: ProcessChange,
    },
}

/// A change in the state of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessChange {
    /// The process is about to start.
    Started,
    /// The process was killed.
    Crashed,
    /// The process was asked to drain.
    Leaving,
    /// The process was frozen.
    Paused,
    /// The process was resumed.
    Resumed,
    /// The main loop stopped, while the other tasks keep running.
    Wedged,
    /// The main loop resumed.
    Unwedged,
}

/// A change of the store other than a node's compare-and-set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreChange {
    /// The store lost its latest writes, possibly including acknowledged ones.
    RolledBack {
        /// The number of writes lost.
        writes: usize,
    },
    /// The store was deleted and recreated.
    Recreated,
    /// A key was removed.
    Removed {
        /// The removed key.
        key: String,
    },
}
