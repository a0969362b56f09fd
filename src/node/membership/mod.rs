//! Connects a node to its ring's metadata: agrees on `meta`, watches the store, and shares the state machine's view.
//!
//! The ring state machine makes the membership decisions; this module performs the store I/O around them. A ring that
//! is restored after metadata loss always gets a later generation. Start at `meta::agree`, then `watches`.

mod drain_progress;
pub(super) mod failed_disk;
pub(super) mod gc;
mod identity;
pub(super) mod initial_config;
pub(super) mod meta;
pub(super) mod old_members;
pub(super) mod own_lease;
pub(super) mod owner_syncs;
mod publisher;
mod replaced_ring;
pub(super) mod rivalry;
pub(super) mod stream_check;
mod view;
mod watches;

pub(super) use gc::GcSchedule;
pub(super) use identity::RingIdentity;
pub use meta::MetaError;
pub(super) use meta::{AgreedMeta, KnownRing};
pub(super) use publisher::StatePublisher;
pub(super) use view::{IncarnationView, SharedMachine, in_sync_lookup};
pub(super) use watches::{WatchSlot, WatchTask};
