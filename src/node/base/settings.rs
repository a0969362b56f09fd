//! A node's settings and their defaults, which the builders of real nodes and of the test ring share.

use std::time::Duration;

use super::parts::{FullSyncLimits, InitialRingSettings, RejoinSettings};
use crate::ring::Timing;
use crate::rpc::server::ServerLimits;
use crate::types::{KeyHash, PartitionCount};

/// Default duration of a node's lease.
const DEFAULT_LEASE: Duration = Duration::from_secs(3);
const DEFAULT_STAGING_BYTES: usize = 256 * 1024 * 1024;

/// The settings that do not depend on how a node is connected. The setters of
/// [`NodeBuilder`](crate::node::NodeBuilder) document them.
#[derive(Debug, Clone)]
pub(crate) struct NodeSettings {
    pub(crate) zone: Option<String>,
    pub(crate) weight: u32,
    pub(crate) http: Option<String>,
    pub(crate) partitions: PartitionCount,
    pub(crate) key_hash: KeyHash,
    pub(crate) initial_settings: InitialRingSettings,
    pub(crate) timing: Timing,
    pub(crate) limits: ServerLimits,
    pub(crate) staging_bytes: usize,
    pub(crate) full_sync_limits: FullSyncLimits,
    pub(crate) rejoin_settings: RejoinSettings,
    pub(crate) checkpoint_interval: Option<Duration>,
    pub(crate) queries: Vec<&'static str>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            zone: None,
            weight: 1,
            http: None,
            partitions: PartitionCount::DEFAULT,
            key_hash: KeyHash::default(),
            initial_settings: InitialRingSettings::default(),
            timing: Timing::for_lease(DEFAULT_LEASE),
            limits: ServerLimits::default(),
            staging_bytes: DEFAULT_STAGING_BYTES,
            full_sync_limits: FullSyncLimits::default(),
            rejoin_settings: RejoinSettings::default(),
            checkpoint_interval: None,
            queries: Vec::new(),
        }
    }
}
