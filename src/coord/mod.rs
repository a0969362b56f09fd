//! The coordination store: compare-and-set on keys, and an ordered watch.
//!
//! [`Store`] is the subset of JetStream KV that the ring needs. `nats` implements it and contains all JetStream quirks,
//! and `mem` is an in-memory fake. One conformance suite runs against both. [`Follower`] keeps a watch open and decodes
//! its records.

pub mod mem;
pub mod nats;
mod record_watcher;
mod records;
mod revoke;
mod ring_config;
mod store;

pub use record_watcher::{Followed, Follower, ReadMetaError, Update, read_meta};
pub(crate) use record_watcher::{read_entry, read_leases, read_records};
pub use records::{
    Claim, ClaimState, FORMAT, KeptPlaces, Key, Knew, Lease, LeaseState, Member, MemberState, Meta, PlanMember,
    PlanRecord, Record, RecordError, Resumed,
};
pub use revoke::end_lease;
#[cfg(feature = "cli")]
pub(crate) use revoke::revoke_lease;
pub use ring_config::RingConfig;
pub use store::{
    AnsweringStream, CasError, Entry, Position, Revision, Store, StoreError, StoreIdentity, WatchItem, WatchScope,
    WatchStream,
};

pub use crate::types::OnLoss;
