//! The coordination store: compare-and-set on keys, and an ordered watch.
//!
//! [`Store`] is the subset of JetStream KV that the ring needs. `nats` implements it and contains all JetStream quirks,
//! and `mem` is an in-memory fake. One conformance suite runs against both. [`RecordWatcher`] keeps a watch open and
//! decodes its records.
//!
//! *Metadata loss* is the deletion or rollback of the store. A watch reports it as a *reset*. `records` defines what is
//! stored under each key. Start at `store`.

mod claim_extension;
mod drains;
mod generation_start;
pub mod mem;
mod member_facts;
pub mod nats;
mod record_watcher;
mod records;
mod revoke;
mod ring_config;
mod service_kind;
mod store;
mod stored_facts;

pub(crate) use claim_extension::{ClaimExtension, ExtendedUpdate};
pub(crate) use drains::{ApprovedDrains, DRAINS_KEY};
pub(crate) use generation_start::GenerationStart;
pub use member_facts::MemberFacts;
pub(crate) use member_facts::{MemberMemory, OLDEST_PEER_RELEASE};
pub use record_watcher::{ReadMetaError, RecordEvent, RecordWatcher, Update, read_meta};
pub(crate) use record_watcher::{WatchEvent, read_entry, read_leases, read_meta_value, read_records};
pub use records::{
    Claim, ClaimState, FORMAT, Key, Lease, LeaseState, Member, MemberState, Meta, PlanMember, PlanRecord,
    PlanReservation, PriorKnowledge, Record, RecordError, RejoinInfo,
};
pub use revoke::end_lease;
#[cfg(feature = "cli")]
pub(crate) use revoke::revoke_lease;
pub use ring_config::RingConfig;
pub(crate) use service_kind::{encode_key_hash, exclusive_kind_in};
pub use store::{
    AnsweringStream, CasError, Entry, Position, Revision, Store, StoreError, StoreIdentity, WatchItem, WatchScope,
    WatchStream,
};

pub use crate::types::OnLoss;
