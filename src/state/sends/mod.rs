//! Passes sends from one key to another.
//!
//! The `courier` takes them to their targets' partitions in a `delivery`, within its `budget`. `room_reports` tell the
//! other nodes how many are waiting. A turn that finds no room for its sends waits for `resumption`.

pub(super) mod budget;
pub(super) mod courier;
pub(super) mod delivery;
pub(super) mod resumption;
pub(super) mod room_reports;
