//! Checks one key's history against the turns that its final state shows to have committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nats_ring::types::Time;

use super::history::{CallOutcome, CallRecord, Counter, History, TurnNumber};
use crate::workers::{Verdict, ensure};

/// `Err` describes the violation.
/// Checks all invariants. The ring must have had time to fire all timers and publish all messages.
pub(crate) fn check(history: &History, key: &str, last: Counter) -> Verdict {
    let mut committed: Vec<_> = std::iter::successors(last.last_turn, |turn| history.turns[*turn].previous).collect();
    committed.reverse();

    let key = KeyHistory { history, key, committed };
    key.requests_count_once(last)?;
    key.retries_get_the_same_reply()?;
    key.replies_show_committed_turns()?;
    key.replies_respect_real_time()?;
    key.timers_fire_once_and_not_early()?;
    key.the_stream_has_the_committed_messages()
}

struct KeyHistory<'a> {
    history: &'a History,
    key: &'a str,
    /// In order, so the numbers ascend.
    committed: Vec<TurnNumber>,
}

impl KeyHistory<'_> {
    fn calls(&self) -> impl Iterator<Item = &CallRecord> {
        self.history.calls.iter().filter(|call| call.key == self.key)
    }

    fn replies(&self) -> impl Iterator<Item = (&CallRecord, Counter)> {
        self.calls().filter_map(|call| match call.outcome {
            CallOutcome::Replied(reply) => Some((call, reply)),
            CallOutcome::NotExecuted | CallOutcome::Unknown => None,
        })
    }

    fn requests_count_once(&self, last: Counter) -> Verdict {
        let attempts = self.calls().filter(|call| call.outcome != CallOutcome::NotExecuted);
        let possible: BTreeSet<u64> = attempts.filter_map(|call| Some(call.increment?.request)).collect();
        let mut counted = BTreeSet::new();

        for increment in self.committed.iter().filter_map(|turn| self.history.turns[*turn].increment) {
            let details = || format!("{increment:?}");

            ensure(counted.insert(increment.request), "a request counts at most once", details)?;
            ensure(possible.contains(&increment.request), "a request that was not executed does not count", details)?;
        }

        ensure(last.count == counted.len(), "the count is that of the requests", || format!("{last:?}"))
    }

    fn retries_get_the_same_reply(&self) -> Verdict {
        let mut first_replies = BTreeMap::new();

        for (call, reply) in self.replies() {
            let Some(increment) = call.increment else { continue };
            let first = *first_replies.entry(increment.request).or_insert(reply);

            ensure(reply == first, "a retry gets the same reply", || format!("{call:?} after {first:?}"))?;
        }

        Ok(())
    }

    /// An increment's reply names its own turn, so the replies to different requests are distinct.
    fn replies_show_committed_turns(&self) -> Verdict {
        for (call, reply) in self.replies() {
            let is_committed = reply.last_turn.is_none_or(|turn| self.committed.binary_search(&turn).is_ok());
            ensure(is_committed, "an acknowledged turn is never lost", || format!("{call:?}"))?;

            let replied_to = reply.last_turn.and_then(|turn| self.history.turns[turn].increment);
            let is_own = call.increment.is_none() || call.increment == replied_to;
            ensure(is_own, "a reply belongs to its request", || format!("{call:?}"))?;
        }

        Ok(())
    }

    fn replies_respect_real_time(&self) -> Verdict {
        for (call, reply) in self.replies() {
            let began_at = self.first_sent_at(call);
            let mut earlier = self.replies().filter(|(earlier, _)| earlier.ended_at < began_at);
            let unseen = earlier.find(|(_, earlier)| earlier.last_turn > reply.last_turn);

            ensure(unseen.is_none(), "a call sees all earlier replies", || format!("{call:?} after {unseen:?}"))?;
        }

        Ok(())
    }

    fn first_sent_at(&self, call: &CallRecord) -> Time {
        let attempts = self.calls().filter(|other| call.increment.is_some() && other.increment == call.increment);
        attempts.map(|attempt| attempt.sent_at).fold(call.sent_at, Time::min)
    }

    fn timers_fire_once_and_not_early(&self) -> Verdict {
        let mut due_at = None;

        for turn in self.committed.iter().map(|turn| &self.history.turns[*turn]) {
            if let Some(increment) = turn.increment {
                due_at = increment.timer_ms.map(|delay_ms| turn.ended_at + Duration::from_millis(delay_ms)).or(due_at);
                continue;
            }

            let details = || format!("{turn:?}, due at {due_at:?}");
            ensure(due_at.is_some(), "a timer commits at most once", details)?;
            ensure(due_at <= Some(turn.ended_at), "a timer never fires early", details)?;

            due_at = None;
        }

        ensure(due_at.is_none(), "every timer fires", || format!("one was due at {due_at:?}"))
    }

    fn the_stream_has_the_committed_messages(&self) -> Verdict {
        let expected: Vec<_> =
            self.committed.iter().flat_map(|turn| self.history.turns[*turn].messages(*turn)).collect();
        let mut ids = BTreeSet::new();
        let mut stored = Vec::new();

        // A stream drops a message whose ID it has, whichever key sent that.
        for message in &self.history.messages {
            if ids.insert(&message.id) && message.key == self.key {
                stored.push(message.body.clone());
            }
        }

        let uncommitted = stored.iter().find(|body| !expected.contains(body));
        ensure(uncommitted.is_none(), "only committed messages are published", || format!("{uncommitted:?}"))?;

        ensure(stored == expected, "all committed messages are published in order", || {
            let index = stored.iter().zip(&expected).take_while(|(stored, expected)| stored == expected).count();
            format!("{:?} in place of {:?}", stored.get(index), expected.get(index))
        })
    }
}
