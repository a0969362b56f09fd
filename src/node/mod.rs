//! A node: the loop that drives the ring state machine, and the handle used by services and front ends.
//!
//! - `run` runs successive incarnations, `session` is the loop of one, and `executor` executes its actions. Start here.
//! - `ring` is the public handle.
//! - `entrance` and `readers` receive requests.
//! - `hooks` and `transfer` handle changes of ownership.
//! - `copies` replicates partitions, and `lost` publishes those that have no replica left.
//! - `watches` follows the store, and `created` writes a new ring's settings.
//! - `supervise` keeps background tasks running.
//! - `report`, `monitor` and `journal` provide status, health and event history.

mod backlog;
mod builder;
mod caller;
mod calls;
mod copies;
mod created;
mod displaced;
mod entrance;
mod events;
mod executor;
mod hooks;
mod identity;
mod journal;
mod keeping;
mod leave;
mod lost;
mod meta;
mod monitor;
mod offers;
mod own_lease;
mod parts;
mod plain_reads;
mod reader;
mod readers;
mod report;
mod ring;
mod run;
mod session;
mod shown;
mod status;
mod streams;
mod supervise;
mod tidy;
mod transfer;
mod watches;

pub use crate::ring::Event;
pub(crate) use crate::ring::MemberChange;
pub use builder::{DEFAULT_LEASE, NodeBuilder, StartError};
pub use meta::MetaError;
pub use parts::{Copying, CreatedWith, LaterAnswer, NodeParts, Queries, Returning, RingShape};
pub use ring::{Ring, WeakRing};
pub use run::NodeError;
pub use status::{
    CopiesUnderWay, CopyStatus, LearnerStatus, MemberStatus, MoveStatus, PartitionState, PartitionStatus, Phase,
    PlacesKept, ShortOfMemory, Status, Suspended, Waits, WaitsFor,
};
