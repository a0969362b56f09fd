//! The coordination store: compare-and-set on keys, and an ordered watch.
//!
//! [`Store`] is the subset of JetStream KV that the ring needs. `nats` implements it and contains all JetStream quirks,
//! and `mem` is an in-memory fake. One conformance suite runs against both. [`RecordWatcher`] keeps a watch open and
//! decodes its records.
//!
//! *Metadata loss* is the deletion or rollback of the store. A watch reports it as a *reset*. `records` defines what is
//! stored under each key. Start at `store`.

mod drains;
pub mod mem;
mod member_facts;
mod meta;
pub mod nats;
mod record_watcher;
mod records;
mod revoke;
mod ring_config;
mod store;
mod stored_facts;

pub(crate) use drains::{ApprovedDrains, DRAINS_KEY};
pub use member_facts::MemberFacts;
pub(crate) use member_facts::{MemberMemory, OLDEST_PEER_RELEASE};
pub use meta::Meta;
pub use record_watcher::{ReadMetaError, RecordEvent, RecordWatcher, Update, read_meta};
pub(crate) use record_watcher::{read_entry, read_leases, read_records};
pub use records::{
    Claim, ClaimState, FORMAT, Key, Lease, LeaseState, Member, MemberState, PlanMember, PlanRecord, PlanReservation,
    PriorKnowledge, Record, RecordError, RejoinInfo,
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
