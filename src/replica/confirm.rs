//! Epoch confirmation, which lets a suspended owner serve requests without a valid lease.
//!
//! The owner takes a [`Ticket`] after executing a request. The ticket is confirmed once every *member* has since
//! responded at this epoch and has all writes up to the ticket. The members are the followers in the current in-sync
//! set, and in the pending one that is being written to replace it.
//!
//! Any successor is a member, and starts rejecting this epoch before it serves. A confirmed ticket therefore proves
//! that no successor was serving when the request was executed. One round of messages confirms all earlier tickets.

use super::leader::Leader;
use super::peer::Peer;
use crate::types::Version;
use crate::types::guard::{Guard, holds};

/// A request for confirmation by all members. A later ticket is never less than an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket {
    /// Number of the last message sent before the ticket was taken.
    number: u64,
    /// The owner's last write at that time.
    tail: Version,
}

/// The latest state that all members have confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Confirmed {
    /// Every member has responded to this message or a later one.
    number: u64,
    committed: Version,
    replaced: bool,
}

impl Confirmed {
    /// Whether the ticket is confirmed.
    pub(crate) fn covers(&self, ticket: Ticket) -> bool {
        self.number > ticket.number && self.committed >= ticket.tail
    }

    /// Whether a member knows a later epoch, in which case no further ticket is confirmed.
    pub(crate) fn is_replaced(&self) -> bool {
        self.replaced
    }
}

/// The owner's confirmation state.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ConfirmationState {
    /// Message number of the newest ticket. Each member must respond to a later message.
    pub(super) requested: Option<u64>,
    /// Whether a set change is pending.
    pub(super) is_changing: bool,
}

impl Leader {
    /// Requests confirmation by all members.
    ///
    /// Returns `None` if this owner was replaced, or if the recorded set may contain only the owner. In that case
    /// another node could take the partition without involving any replica that could confirm.
    pub(crate) fn ticket(&mut self) -> Option<Ticket> {
        if self.replaced || self.is_alone() {
            return None;
        }

        self.confirming.requested = Some(self.last_number);
        Some(Ticket { number: self.last_number, tail: self.log.tail() })
    }

    /// The current confirmation state.
    pub(crate) fn confirmed(&self) -> Confirmed {
        let acked_numbers =
            self.peers.values().filter(|peer| peer.required_for_commit()).map(|peer| peer.last_acked_number);
        let (number, committed) = match holds(Guard::ConfirmByAll) {
            true => (acked_numbers.min(), self.committed()),
            false => (acked_numbers.max(), self.log.tail()),
        };

        let can_confirm = !self.replaced && !self.is_alone();
        let number = if can_confirm { number.unwrap_or_default() } else { 0 };

        Confirmed { number, committed, replaced: self.replaced }
    }

    /// Whether the current or the pending set contains only the owner.
    fn is_alone(&self) -> bool {
        let no_peer = |in_set: fn(&Peer) -> bool| !self.peers.values().any(in_set);
        no_peer(|peer| peer.in_sync) || (self.confirming.is_changing && no_peer(|peer| peer.pending))
    }
}
