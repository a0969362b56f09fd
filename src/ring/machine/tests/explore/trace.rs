//! Formats moves for counterexample traces.

use super::state::{InboxItem, SimWatchItem, State};
use super::transitions::Move;
use crate::coord::Update;
use crate::ring::machine::tests::world::brief;

fn change(update: &Update) -> String {
    format!("{} {}", update.key.text(), brief(&update.record))
}

fn watched(watched: &SimWatchItem) -> String {
    match watched {
        SimWatchItem::LeaseSnapshot { updates, .. } => format!("all of {} keys", updates.len()),
        SimWatchItem::RingSnapshot(updates) => format!("all of {} keys", updates.len()),
        SimWatchItem::LeaseChange(update) => change(update),
        SimWatchItem::RingChange(update) => change(update),
    }
}

impl State {
    pub(super) fn describe_move(&self, step: Move) -> String {
        let node = |index: u8| &self.nodes[usize::from(index)];
        match step {
            Move::Ring(index) | Move::Leases(index) => {
                let node = node(index);
                let queue = if step == Move::Ring(index) { &node.ring } else { &node.leases };
                format!("{} sees {}", node.name, queue.front().map_or_else(String::new, |head| watched(&head.item)))
            }
            Move::Inbox(index, number) | Move::TimeOutResponse(index, number) => {
                let node = node(index);
                let late = matches!(step, Move::TimeOutResponse(..));
                let item = match &node.inbox[usize::from(number)].item {
                    InboxItem::WriteResult { op, result, .. } => format!("op {}: {result:?}", op.0 & 0xffff),
                    InboxItem::HookEnds { op } => format!("hook {} ends", op.0 & 0xffff),
                    other => format!("{other:?}"),
                };

                format!("{} {}{item}", node.name, if late { "is too late for " } else { "<- " })
            }
            Move::Arrive(number) | Move::LoseResponse(number) | Move::Defer(number) => {
                let write = &self.writes[usize::from(number)];
                let outcome = match step {
                    Move::Arrive(_) if write.stray => "lands late",
                    Move::Arrive(_) => "arrives",
                    Move::LoseResponse(_) => "arrives, its response is lost",
                    _ => "stays in flight",
                };

                let matches_revision = self.kv.revision(&write.key) == write.expected;
                let by = write.process + 1;
                let op = write.op.0 & 0xffff;
                let key = write.key.text();
                let record = brief(&write.record);

                format!(
                    "store: op {op} of n{by} {outcome}: {key} {record} ({})",
                    if matches_revision { "fits" } else { "conflict" }
                )
            }
            other => format!("{other:?}"),
        }
    }
}
