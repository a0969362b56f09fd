//! A simulated process: its machine, its clock and the state of its server and hooks.

use std::collections::{BTreeMap, VecDeque};

use super::replication::SimReplica;
use crate::coord::{Key, WatchScope};
use crate::ring::io::Input;
use crate::ring::machine::Machine;
use crate::types::{Epoch, NodeId, NodeName, PartitionId, Time};

/// How the server handles requests for a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum WorldSlotMode {
    /// Forwards requests, if it receives any.
    #[default]
    Forward,
    /// Queues new requests; earlier ones may still be running.
    Park { running: bool },
    /// Executes requests.
    Serve,
}

/// A partition's state in one process.
#[derive(Debug, Clone, Default)]
pub(super) struct WorldPartition {
    pub(super) mode: WorldSlotMode,
    /// Incremented on each mode change, so that events from an earlier mode can be ignored.
    pub(super) mode_version: u64,
    /// The epoch at which the partition was last parked.
    pub(super) parked_at: Epoch,
    /// The epoch of the current grant, unless it was revoked.
    pub(super) grant: Option<Epoch>,
}

/// A simulated process. Each run lasts until a crash or exit, and consists of sessions with one machine each.
#[derive(Debug)]
pub(super) struct WorldProcess {
    pub(super) name: NodeName,
    pub(super) run_id: u32,
    pub(super) session: u32,
    pub(super) machine: Option<Machine>,
    /// Local clock ticks per million nanoseconds of global time.
    pub(super) rate: u64,
    pub(super) offset: u64,
    pub(super) paused: bool,
    pub(super) backlog: VecDeque<Input>,
    pub(super) data_up: bool,
    /// The connection state last reported to the machine.
    pub(super) reported_up: bool,
    /// Requests may execute until this local time.
    pub(super) gate: Time,
    pub(super) partitions: Vec<WorldPartition>,
    pub(super) replicas: Vec<SimReplica>,
    pub(super) scope: Option<WatchScope>,
    /// Counts the lease watches started, so that a superseded one can be ignored.
    pub(super) lease_watch: u32,
    pub(super) ring_live: bool,
    pub(super) lease_live: bool,
    /// When the ring watch's snapshot arrives. No change is delivered earlier. `lease_floor` is the same for leases.
    pub(super) ring_floor: u64,
    pub(super) lease_floor: u64,
    /// The delivery time of the last change to each key, which keeps its changes in order.
    pub(super) delivered: BTreeMap<Key, u64>,
    /// Maximum watch delay for each class of key.
    pub(super) lags: [u64; 4],
    pub(super) wake_at: u64,
    pub(super) draining: bool,
}

impl WorldProcess {
    /// Converts global time to this process's clock.
    pub(super) fn local(&self, global: u64) -> Time {
        let ticks = u128::from(global) * u128::from(self.rate) / 1_000_000;
        Time::from_nanos(self.offset + u64::try_from(ticks).expect("fits"))
    }

    /// The earliest global time at which this process's clock reaches `local`.
    pub(super) fn global(&self, local: Time) -> u64 {
        let ticks = u128::from(local.as_nanos().saturating_sub(self.offset));
        u64::try_from((ticks * 1_000_000).div_ceil(u128::from(self.rate))).expect("fits")
    }

    /// The node and epoch, if requests for the partition can execute now. A paused process counts, because its requests
    /// may be partly executed.
    pub(super) fn executes(&self, partition: PartitionId, global: u64) -> Option<(NodeId, Epoch)> {
        let part = &self.partitions[partition.index()];
        let runs = matches!(part.mode, WorldSlotMode::Serve | WorldSlotMode::Park { running: true });
        if !runs || self.local(global) >= self.gate {
            return None;
        }

        let epoch = part.grant?;

        Some((self.machine.as_ref()?.id()?, epoch))
    }
}
