//! Simulates requests to a suspended owner, which executes each one but responds only after all members confirm its
//! epoch.

use rand::RngExt;

use super::owner::Phase;
use super::world::{Requester, Role, SimEvent, World};
use crate::replica::Ticket;
use crate::types::guard::{Guard, holds};
use crate::types::{NodeId, Version};

/// Maximum delay before a request is executed, and the timeout for its response.
const UNTIL_EXECUTED_MS: u64 = 25;
const RESPONSE_TIMEOUT_MS: u64 = 400;

/// An executed request whose response awaits confirmation.
#[derive(Debug)]
pub(super) struct UnconfirmedRequest {
    ticket: Ticket,
    executed_ms: u64,
    /// The owner's tail at execution.
    tail: Version,
}

impl World {
    pub(super) fn arrives(&mut self, id: &NodeId) -> Result<(), String> {
        let Some(node) = self.index(id) else { return Ok(()) };
        let (again, takes) = (self.rng.random_range(3..=60), self.rng.random_range(0..=UNTIL_EXECUTED_MS));
        let goes_on = self.writes_enabled();
        let Role::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };
        if goes_on {
            let early = if holds(Guard::ConfirmAfterExecution) { None } else { owner.leader.ticket() };
            let by = Requester { id: id.clone(), epoch: owner.leader.epoch() };
            self.at(takes, SimEvent::Executes { by, early });
            self.at(again, SimEvent::Arrives { id: id.clone() });
        }
        self.drive(node)
    }

    pub(super) fn executes(&mut self, by: &Requester, early: Option<Ticket>) -> Result<(), String> {
        let (now, Some(node)) = (self.now_ms, self.index(&by.id)) else { return Ok(()) };
        let Role::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };
        if owner.leader.epoch() != by.epoch || owner.phase != Phase::Serving {
            return Ok(());
        }
        let tail = owner.leader.tail();
        match early.or_else(|| owner.leader.ticket()) {
            Some(ticket) => owner.unconfirmed.push(UnconfirmedRequest { ticket, executed_ms: now, tail }),
            None => self.count("nobody to confirm"),
        }
        self.drive(node)
    }

    /// Responds to the requests that have been confirmed.
    pub(super) fn confirmed(&mut self, node: usize) -> Result<(), String> {
        let now = self.now_ms;
        let Role::Owner(owner) = &mut self.nodes[node].role else { return Ok(()) };
        let (epoch, confirmed) = (owner.leader.epoch(), owner.leader.confirmed());
        let before = owner.unconfirmed.len();
        owner.unconfirmed.retain(|question| now < question.executed_ms + RESPONSE_TIMEOUT_MS);
        let late = before - owner.unconfirmed.len();
        let (covered, open) = std::mem::take(&mut owner.unconfirmed)
            .into_iter()
            .partition::<Vec<_>, _>(|question| confirmed.covers(question.ticket));
        owner.unconfirmed = open;
        if late > 0 {
            self.count("not confirmed in time");
        }
        // The checker normally learns of commits with the reports, which may not have been processed yet.
        let Role::Owner(owner) = &self.nodes[node].role else { return Ok(()) };
        let committed = owner.leader.committed();
        if !covered.is_empty() && committed > owner.committed {
            self.checker.committed(committed)?;
        }
        for question in covered {
            self.count("confirmed");
            self.checker.check_response(epoch, question.executed_ms, question.tail)?;
        }
        Ok(())
    }
}
