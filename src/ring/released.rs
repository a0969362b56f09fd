//! The state machine's input and action types as programs know them. They cannot gain a variant or a field, so the
//! machine has its own in `io`, which documents each variant.

use std::time::Duration;

use super::event::{Event, Origin};
use super::io::{self, CopySet, IncarnationOutcome, Offer, OpId};
use crate::coord::{CasError, Key, Record, Revision, Update, WatchScope};
use crate::service::Release;
use crate::types::{Epoch, NodeId, PartitionId, Time};

/// An input to `Machine::step`.
#[derive(Debug, Clone, PartialEq)]
#[doc(hidden)]
pub enum Input {
    Wake,
    RingSnapshot(Vec<Update>),
    RingChange(Update),
    LeaseSnapshot { all: bool, leases: Vec<Update> },
    LeaseChange(Update),
    Cas { op: OpId, result: Result<Revision, CasError> },
    Hook { op: OpId, result: Result<(), String> },
    Idle { partition: PartitionId, epoch: Epoch },
    Pressure { partition: PartitionId },
    Transferred { partition: PartitionId, epoch: Epoch, result: Result<u64, String> },
    Recovered { partition: PartitionId, epoch: Epoch, result: Result<Vec<NodeId>, String> },
    CopyBegun { partition: PartitionId },
    CaughtUp { partition: PartitionId, epoch: Epoch, node: NodeId, op: OpId },
    Silent { partition: PartitionId, epoch: Epoch, node: NodeId },
    Heard { partition: PartitionId, epoch: Epoch, node: NodeId },
    Offered { op: OpId, offer: Offer },
    OfferRefused { partition: PartitionId, epoch: Epoch, reason: String },
    Connection(bool),
    StoreReset(String),
    Drain,
    DrainForGood,
    LetGone,
    GiveUp(String),
}

/// An effect for the caller of `Machine::step` to perform.
#[derive(Debug, Clone, PartialEq)]
#[doc(hidden)]
pub enum Action {
    Cas {
        op: OpId,
        key: Key,
        expected: Revision,
        record: Record,
        heartbeat: bool,
        subscribe: Option<PartitionId>,
        timeout: Duration,
    },
    WatchLeases(WatchScope),
    OpenGate(Time),
    CloseGate,
    Route {
        partition: PartitionId,
        owner: Option<(NodeId, Epoch)>,
    },
    Park {
        partition: PartitionId,
        epoch: Epoch,
    },
    Serve {
        partition: PartitionId,
        epoch: Epoch,
    },
    Forward {
        partition: PartitionId,
    },
    Revoke {
        partition: PartitionId,
    },
    Unsubscribe {
        partition: PartitionId,
    },
    OnOwn {
        op: OpId,
        grants: Vec<(PartitionId, Epoch)>,
        origin: Origin,
    },
    OnRelease {
        op: OpId,
        grants: Vec<(PartitionId, Epoch)>,
        why: Release,
    },
    Replicate {
        op: OpId,
        partition: PartitionId,
        epoch: Epoch,
        copies: CopySet,
    },
    Recover {
        partition: PartitionId,
        epoch: Epoch,
        survivors: Vec<NodeId>,
    },
    Copy {
        partition: PartitionId,
        epoch: Epoch,
        wanted: bool,
    },
    Transfer {
        partition: PartitionId,
        epoch: Epoch,
        to: NodeId,
        in_sync: bool,
    },
    SendOffer {
        to: NodeId,
        offer: Offer,
    },
    AnswerOffer {
        op: OpId,
        result: Result<(), String>,
    },
    LetGo {
        peers: Vec<NodeId>,
    },
    Discard {
        partition: PartitionId,
    },
    Emit(Event),
    Finish(IncarnationOutcome),
}

impl Input {
    pub(super) fn into_internal(self) -> io::Input {
        match self {
            Self::Wake => io::Input::Wake,
            Self::RingSnapshot(updates) => io::Input::ring_snapshot(updates),
            Self::RingChange(update) => io::Input::RingChange(update.into()),
            Self::LeaseSnapshot { all, leases } => io::Input::LeaseSnapshot { all, leases },
            Self::LeaseChange(update) => io::Input::LeaseChange(update),
            Self::Cas { op, result } => io::Input::Cas { op, result },
            Self::Hook { op, result } => io::Input::Hook { op, result },
            Self::Idle { partition, epoch } => io::Input::Idle { partition, epoch },
            Self::Pressure { partition } => io::Input::Pressure { partition },
            Self::Transferred { partition, epoch, result } => io::Input::Transferred { partition, epoch, result },
            Self::Recovered { partition, epoch, result } => io::Input::Recovered { partition, epoch, result },
            Self::CopyBegun { partition } => io::Input::CopyBegun { partition },
            Self::CaughtUp { partition, epoch, node, op } => io::Input::CaughtUp { partition, epoch, node, op },
            Self::Silent { partition, epoch, node } => {
                io::Input::Silent { partition, epoch, node, needs_full_sync: false }
            }
            Self::Heard { partition, epoch, node } => io::Input::Heard { partition, epoch, node },
            Self::Offered { op, offer } => io::Input::Offered { op, offer },
            Self::OfferRefused { partition, epoch, reason } => io::Input::OfferRefused { partition, epoch, reason },
            Self::Connection(is_up) => io::Input::Connection(is_up),
            Self::StoreReset(reason) => io::Input::StoreReset(reason),
            Self::Drain => io::Input::Drain,
            Self::DrainForGood => io::Input::DrainForGood,
            Self::LetGone => io::Input::LetGone,
            Self::GiveUp(reason) => io::Input::GiveUp(reason),
        }
    }
}

impl Action {
    /// `None` for an action that only a built-in service needs.
    pub(super) fn from_internal(action: io::Action) -> Option<Self> {
        Some(match action {
            io::Action::Cas { op, key, expected, record, heartbeat, subscribe, timeout, .. } => {
                Self::Cas { op, key, expected, record, heartbeat, subscribe, timeout }
            }
            io::Action::WatchLeases(scope) => Self::WatchLeases(scope),
            io::Action::OpenGate(until) => Self::OpenGate(until),
            io::Action::CloseGate => Self::CloseGate,
            io::Action::Route { partition, owner } => Self::Route { partition, owner },
            io::Action::Park { partition, epoch } => Self::Park { partition, epoch },
            io::Action::Serve { partition, epoch } => Self::Serve { partition, epoch },
            io::Action::Forward { partition } => Self::Forward { partition },
            io::Action::Revoke { partition } => Self::Revoke { partition },
            io::Action::Unsubscribe { partition } => Self::Unsubscribe { partition },
            io::Action::OnOwn { op, grants, origin } => Self::OnOwn { op, grants, origin },
            io::Action::OnRelease { op, grants, why } => Self::OnRelease { op, grants, why },
            io::Action::Replicate { op, partition, epoch, copies } => Self::Replicate { op, partition, epoch, copies },
            io::Action::Recover { partition, epoch, survivors, .. } => Self::Recover { partition, epoch, survivors },
            io::Action::Copy { partition, epoch, wanted } => Self::Copy { partition, epoch, wanted },
            io::Action::Transfer { partition, epoch, to, in_sync } => Self::Transfer { partition, epoch, to, in_sync },
            io::Action::SendOffer { to, offer } => Self::SendOffer { to, offer },
            io::Action::AnswerOffer { op, result } => Self::AnswerOffer { op, result },
            io::Action::LetGo { peers } => Self::LetGo { peers },
            io::Action::Discard { partition } => Self::Discard { partition },
            io::Action::Emit(event) => Self::Emit(event),
            io::Action::Finish(outcome) => Self::Finish(outcome),
            io::Action::Refill(_) | io::Action::Vacancy { .. } => return None,
            io::Action::BeginGrace { .. } | io::Action::CancelGrace { .. } => return None,
        })
    }
}
