//! The routed calls that wait because unsent messages leave no room for their responses.
//!
//! The reader of the node's own subject must not wait for that room itself, because replication, handoffs and probes
//! arrive on the same subject. It sets the calls aside, in order, and reads on. Start at `HeldCalls::next`.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt};

use super::state::{has_response_room, wait_for_response_room};
use crate::rpc::Message;
use crate::types::{AdmissionBudget, BudgetPermit};

/// The next message for the reader of the node's subject to handle.
#[derive(Debug)]
pub(super) enum NextMessage {
    /// Handle a message that has just arrived.
    Arrived(Message),
    /// Execute the oldest held call.
    Admitted(Message),
    /// Reject the oldest held call.
    TimedOut(Message),
}

/// A queue of calls, bounded by the admission budget.
pub(super) struct HeldCalls<'a> {
    budget: &'a Arc<AdmissionBudget>,
    calls: VecDeque<(Message, BudgetPermit)>,
    /// The wait of the oldest call. Kept here so that arriving messages do not restart it.
    room: Option<BoxFuture<'static, bool>>,
}

impl<'a> HeldCalls<'a> {
    pub(super) fn new(budget: &'a Arc<AdmissionBudget>) -> Self {
        Self { budget, calls: VecDeque::new(), room: None }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// Whether a call that has just arrived must be held.
    pub(super) fn must_hold(&self) -> bool {
        !self.is_empty() || !has_response_room(self.budget)
    }

    /// Queues a call. Returns it if there is no memory for it.
    pub(super) fn push(&mut self, call: Message) -> Option<Message> {
        let subject_bytes = call.subject.len() + call.reply.as_ref().map_or(0, String::len);
        let Ok(permit) = self.budget.admit_message(subject_bytes, call.payload.len()) else { return Some(call) };
        self.calls.push_back((call, permit));
        None
    }

    /// Waits for the turn of the oldest call, or for a new message. Returns `None` if no call is held.
    pub(super) async fn next(&mut self, messages: &mut (impl Stream<Item = Message> + Unpin)) -> Option<NextMessage> {
        if self.is_empty() {
            return None;
        }
        let room = self.room.get_or_insert_with(|| wait_for_response_room(self.budget));
        let has_room = tokio::select! {
            biased;
            has_room = room => has_room,
            Some(message) = messages.next() => return Some(NextMessage::Arrived(message)),
        };
        self.room = None;
        let (call, _memory) = self.calls.pop_front()?;
        Some(if has_room { NextMessage::Admitted(call) } else { NextMessage::TimedOut(call) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::BudgetShare;

    fn message(subject: &str) -> Message {
        Message { subject: subject.to_owned(), ..Message::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn other_messages_pass_held_calls_which_time_out_or_continue_in_order() {
        let budget = AdmissionBudget::new(1 << 20);
        let (mut held, unsent) = (HeldCalls::new(&budget), budget.charge(BudgetShare::Outgoing, 1 << 20));
        assert!(held.must_hold());
        assert!(["first", "second", "third"].into_iter().all(|subject| held.push(message(subject)).is_none()));
        assert!(held.push(Message { payload: vec![0; 1 << 20].into(), ..message("large") }).is_some());

        let mut messages = futures::stream::iter([message("copy")]);
        let next = futures::FutureExt::now_or_never(held.next(&mut messages)).flatten();
        assert!(matches!(next, Some(NextMessage::Arrived(next)) if next.subject == "copy"));
        assert!(matches!(held.next(&mut messages).await, Some(NextMessage::TimedOut(next)) if next.subject == "first"));
        drop(unsent);
        for subject in ["second", "third"] {
            assert!(held.must_hold(), "a new call would overtake {subject}");
            let next = held.next(&mut messages).await;
            assert!(matches!(next, Some(NextMessage::Admitted(next)) if next.subject == subject));
        }
        assert!(held.next(&mut messages).await.is_none() && !held.must_hold());
        assert_eq!(budget.used_bytes(BudgetShare::Incoming), 0);
    }
}
