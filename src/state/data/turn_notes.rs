//! The crash notes of timers, sends, job results and stream messages. `turns::crash_rule` decides which turns get one.
//!
//! A note belongs to one turn, so it has no effect on other work of its key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{Epoch, RequestId, Time};

pub(in crate::state) type TurnNotes = BTreeMap<NotedTurn, TurnNote>;

/// Identifies a turn in all its attempts, on any owner.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(in crate::state) struct NotedTurn {
    pub(in crate::state) key: Arc<str>,
    /// For several messages, that of the first.
    pub(in crate::state) id: RequestId,
}

/// Marks a turn that was due when its node crashed, and so may have been the cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) struct TurnNote {
    /// The further crashes that have interrupted it.
    pub(in crate::state) crashes: u32,
    /// The ownership in which it has started, if its handler has not responded since.
    pub(in crate::state) running_in: Option<Epoch>,
    /// No attempt starts before this time.
    pub(in crate::state) held_until: Time,
}

/// A `TurnNote` as it is stored. The names of its fields are part of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::state) struct TurnNoteRow {
    crashes: u32,
    running_in: Option<Epoch>,
    hold_ms: u64,
}

impl TurnNote {
    /// `hold_ms` is the time until `held_until`.
    pub(super) fn to_row(self, hold_ms: u64) -> TurnNoteRow {
        TurnNoteRow { crashes: self.crashes, running_in: self.running_in, hold_ms }
    }

    pub(super) fn from_row(row: TurnNoteRow, encoded_at: Time) -> Self {
        let TurnNoteRow { crashes, running_in, hold_ms } = row;

        Self { crashes, running_in, held_until: encoded_at + Duration::from_millis(hold_ms) }
    }
}
