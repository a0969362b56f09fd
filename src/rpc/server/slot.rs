//! Per-partition request state of the server.

use std::collections::VecDeque;

use super::Job;
use crate::service::Grant;
use crate::types::Epoch;

#[derive(Debug, Default)]
pub(super) enum PartitionMode {
    /// Owned by another node, or the owner is unknown. Requests are forwarded, or parked until an owner is known.
    #[default]
    Remote,
    /// Being acquired or handed off at this epoch. Requests are parked.
    Parked(Epoch),
    /// Owned by this node. Requests are executed.
    Serving(Grant),
}

#[derive(Debug, Default)]
pub(super) struct RequestSlot {
    pub(super) mode: PartitionMode,
    pub(super) running: usize,
    pub(super) parked: VecDeque<Job>,
}
