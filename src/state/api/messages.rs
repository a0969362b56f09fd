//! The stream messages of one turn.

use std::sync::Arc;

use uuid::Uuid;

use crate::consumer::{StreamMessage, count_fitting};
use crate::state::data::ids::message_turn_id;
use crate::types::RequestId;

/// One or more consecutive messages of a key.
pub(crate) struct TurnMessages {
    offered: Arc<[StreamMessage]>,
    /// The turn has this many of the first ones. `None` for a handler that takes a single message instead of a list.
    listed: Option<usize>,
    pub(super) origin: Uuid,
}

impl TurnMessages {
    /// `offered` must not be empty. `origin` is the ring whose IDs the messages get.
    pub(crate) fn first_of(offered: Arc<[StreamMessage]>, origin: Uuid) -> Self {
        Self { offered, listed: None, origin }
    }

    /// Takes as many of the offered messages as fit, and at least one.
    pub(crate) fn fill_list(&mut self, room_bytes: usize) {
        self.listed = Some(count_fitting(self.offered.iter(), room_bytes));
    }

    #[cfg(feature = "cli")]
    pub(crate) fn is_list(&self) -> bool {
        self.listed.is_some()
    }

    pub(crate) fn as_slice(&self) -> &[StreamMessage] {
        &self.offered[..self.listed.unwrap_or(1)]
    }

    pub(crate) fn first(&self) -> &StreamMessage {
        &self.offered[0]
    }

    pub(crate) fn last(&self) -> &StreamMessage {
        &self.offered[self.as_slice().len() - 1]
    }

    /// The ID that a turn of only this message has.
    pub(crate) fn id_of(&self, message: &StreamMessage) -> RequestId {
        message_turn_id(message, self.origin)
    }
}
