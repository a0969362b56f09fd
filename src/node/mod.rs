//! A node: the loop that drives the ring's machine, and the handle that services and front ends hold.
//!
//! `run` is a node's life over incarnations, `session` the loop of one of them, `executor` its hands; `entrance` and
//! `readers` where requests come in, `hooks` and `transfer` what happens as ownership moves, `watches` what the store
//! says, `created` what a ring begins with, `lost` what nobody can serve, `supervise` what keeps tasks running, `copies` the copies of partitions that are kept in sync, `ring` the handle;
//! `report` its status, `monitor` its health, `journal` what it writes down.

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
