//! The coordination store: compare-and-set on keys, and an ordered watch.
//!
//! Programs need only [`end_lease`], which takes a [`NatsStore`](nats::NatsStore).
//!
//! `Store` is the subset of JetStream KV that the ring needs. `nats` implements it and contains all JetStream quirks,
//! and `mem` is an in-memory fake. One conformance suite runs against both. `RecordWatcher` keeps a watch open and
//! decodes its records.
//!
//! *Metadata loss* is the deletion or rollback of the store. A watch reports it as a *reset*. `records` defines what is
//! stored under each key. Start at `store`.

mod drains;
pub(crate) mod mem;
mod member_facts;
mod meta;
pub mod nats;
mod record_watcher;
mod records;
mod revoke;
mod ring_config;
mod store;
mod stored_facts;
mod succession;

pub(crate) use drains::{ApprovedDrains, DRAINS_KEY};
pub(crate) use member_facts::MemberFacts;
pub(crate) use member_facts::{Choices, MemberMemory, OLDEST_PEER_RELEASE};
pub(crate) use meta::Meta;
pub(crate) use record_watcher::{ReadMetaError, RecordEvent, RecordWatcher, Update, read_meta};
pub(crate) use record_watcher::{read_entry, read_leases, read_records};
pub(crate) use records::{
    Claim, ClaimState, Key, Lease, LeaseState, Member, MemberState, PlanMember, PlanRecord, PlanReservation,
    PriorKnowledge, Record, RejoinInfo,
};
pub use revoke::end_lease;
#[cfg(feature = "cli")]
pub(crate) use revoke::revoke_lease;
pub(crate) use ring_config::RingConfig;
#[cfg(feature = "cli")]
pub(crate) use store::AnsweringStream;
pub use store::StoreError;
pub(crate) use store::{CasError, Entry, Position, Revision, Store, StoreIdentity, WatchItem, WatchScope, WatchStream};
pub(crate) use succession::{Rival, Succession, describe_dispute};

pub(crate) use crate::types::OnLoss;

/// Exported as `internals::coord`.
#[cfg(feature = "internals")]
#[allow(missing_docs)]
pub(crate) mod for_tests {
    pub use crate::coord::member_facts::MemberFacts;
    pub use crate::coord::meta::Meta;
    pub use crate::coord::record_watcher::{RecordEvent, RecordWatcher, Update, read_meta};
    pub use crate::coord::records::{
        Claim, ClaimState, Key, Lease, LeaseState, Member, MemberState, PlanMember, PlanRecord, Record,
    };
    pub use crate::coord::ring_config::RingConfig;
    pub use crate::coord::store::{CasError, Entry, Position, Revision, Store, WatchItem, WatchScope, WatchStream};

    pub mod mem {
        pub use crate::coord::mem::{Faults, MemStore};
    }

    pub mod nats {
        pub use crate::coord::nats::bucket::bucket_name;
        pub use crate::coord::nats::watch::WatchTuning;
    }
}
