//! Batched calls: one message per owner instead of one per key.
//!
//! Results are returned in call order. A call that the batch did not complete, because its partition moved, its
//! response was too large or no response arrived, continues as an individual call. Start at `Router::call_together`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};

use super::attempt::{Try, read_reply, refused, silent};
use super::bus::{Message, RequestError};
use super::call::{CallError, OneCall, Reply, Resend};
use super::envelope::{CallHead, OnceHead, ReplyHead, open, seal};
use super::frames::{Frames, TOGETHER, read};
use super::router::{Call, Router};
use super::server::Refusal;
use super::subject::Intent;
use super::table::Route;
use super::trace::carried;
use crate::service::ServiceError;
use crate::types::{Epoch, ErrorCode, PartitionId};

/// Maximum number of calls in one message.
const CALLS_MAX: usize = 1024;
/// Bytes reserved for the envelope of a batch.
const AROUND_BYTES: usize = 2048;
/// Maximum number of concurrent individual calls.
const ALONE_AT_ONCE: usize = 64;
/// Limit on the total size of the responses. Once it is exceeded, the remaining reads fail without being sent.
const ANSWERS_MAX_BYTES: usize = 64 * 1024 * 1024;

/// An encoded batch, with the index and partition of each call in it.
struct Sent {
    calls: Vec<(usize, PartitionId)>,
    subject: String,
    payload: Bytes,
}

fn count(answered_bytes: &AtomicUsize, result: &Result<Reply, CallError>) {
    answered_bytes.fetch_add(result.as_ref().map_or(0, |reply| reply.payload.len()), Ordering::Relaxed);
}

impl Router {
    pub(super) async fn call_together(&self, asked: &[OneCall], timeout: Duration) -> Vec<Result<Reply, CallError>> {
        let mut calls: Vec<Call<'_>> = asked.iter().map(|one| self.begin(one, timeout)).collect();
        let messages = self.messages(asked, &mut calls);
        let answers = join_all(messages.iter().map(|sent| self.ask_together(sent, timeout / 2))).await;
        let mut tried: Vec<Option<Try>> = calls.iter().map(|_| None).collect();
        for (sent, answers) in messages.iter().zip(answers) {
            for ((place, _), answer) in sent.calls.iter().zip(answers) {
                tried[*place] = Some(answer);
            }
        }
        let answered_bytes = AtomicUsize::new(0);
        let mut outcomes: Vec<Option<Result<Reply, CallError>>> = Vec::with_capacity(calls.len());
        for tried in &mut tried {
            outcomes.push(match tried.take() {
                Some(Try::Done(result)) => {
                    count(&answered_bytes, &result);
                    Some(result)
                }
                unfinished => {
                    *tried = unfinished;
                    None
                }
            });
        }
        // The unfinished calls stay in place, and each gets its future, which takes kilobytes, only when it starts.
        // A large batch would otherwise hold every call twice.
        let (mut left, mut running) = (calls.into_iter().zip(tried).enumerate(), FuturesUnordered::new());
        loop {
            let unfinished = left.by_ref().filter(|(place, _)| outcomes[*place].is_none());
            for (place, (call, tried)) in unfinished.take(ALONE_AT_ONCE - running.len()) {
                running.push(self.end(call, tried, &answered_bytes).map(move |result| (place, result)));
            }
            let Some((place, result)) = running.next().await else { break };
            outcomes[place] = Some(result);
        }
        let missing =
            || CallError::Service(ServiceError::new(ErrorCode::Internal, "a call in the batch produced no result"));
        outcomes.into_iter().map(|outcome| outcome.unwrap_or_else(|| Err(missing()))).collect()
    }

    async fn end(
        &self,
        mut call: Call<'_>,
        tried: Option<Try>,
        answered_bytes: &AtomicUsize,
    ) -> Result<Reply, CallError> {
        let size = answered_bytes.load(Ordering::Relaxed);
        if size > ANSWERS_MAX_BYTES && call.reads() && !matches!(tried, Some(Try::Done(_))) {
            return Err(CallError::TooLarge { size, limit: ANSWERS_MAX_BYTES });
        }
        let result = self.finish(&mut call, tried).await;
        count(answered_bytes, &result);
        result
    }

    /// Groups the calls into messages to remote owners. A call that must not be retried is left out, because a batch
    /// may drop its response.
    fn messages(&self, asked: &[OneCall], calls: &mut [Call<'_>]) -> Vec<Sent> {
        let server = self.server();
        let mut owners: BTreeMap<Arc<str>, (Route, Vec<usize>)> = BTreeMap::new();
        for (place, (one, call)) in asked.iter().zip(&*calls).enumerate() {
            let is_here = server.as_ref().is_some_and(|server| server.is_here(call.partition));
            if one.resend != Resend::Never
                && !is_here
                && let Some(route) = self.table().route(call.partition)
            {
                owners.entry(Arc::clone(&route.subject)).or_insert_with(|| (route, Vec::new())).1.push(place);
            }
        }
        let several = owners.into_values().filter(|(_, places)| places.len() > 1);
        several.flat_map(|(route, places)| self.messages_to(&route, &places, calls)).collect()
    }

    fn messages_to(&self, route: &Route, places: &[usize], calls: &mut [Call<'_>]) -> Vec<Sent> {
        let room = self.bus().max_payload().saturating_sub(AROUND_BYTES);
        let (mut messages, mut frames, mut within) = (Vec::new(), Frames::default(), Vec::new());
        for place in places {
            let call = &mut calls[*place];
            let size = call.payload.len() + call.key.len() + AROUND_BYTES / 4;
            if !within.is_empty() && (frames.len_with(size) > room || within.len() == CALLS_MAX) {
                messages.extend(self.seal_together(
                    route,
                    std::mem::take(&mut frames),
                    std::mem::take(&mut within),
                    calls,
                ));
            }
            // A call that cannot be encoded reports the error when it is sent individually.
            if let Some(frame) = self.frame(&mut calls[*place]) {
                frames.add(&frame);
                within.push(*place);
            }
        }
        messages.extend(self.seal_together(route, frames, within, calls));
        messages
    }

    /// Encodes a call exactly as if it were sent individually.
    fn frame(&self, call: &mut Call<'_>) -> Option<Bytes> {
        let epoch = self.table().route(call.partition).map_or(Epoch::ZERO, |route| route.epoch);
        let now = self.now();
        let once = self.send(call, now);
        let head = CallHead {
            partition: call.partition,
            epoch,
            hops: 0,
            plain: false,
            remaining_ms: u32::try_from(call.deadline.since(now).as_millis()).unwrap_or(u32::MAX),
            operation: call.operation.to_owned(),
            key: call.key.to_vec(),
            trace: None,
            once: once.map(|once| OnceHead::leaving(once, now)),
        };
        seal(&head, &call.payload).ok()
    }

    fn seal_together(&self, route: &Route, frames: Frames, places: Vec<usize>, calls: &[Call<'_>]) -> Option<Sent> {
        let first = &calls[*places.first()?];
        let head = CallHead {
            partition: first.partition,
            epoch: route.epoch,
            hops: 0,
            plain: false,
            remaining_ms: u32::try_from(first.deadline.since(self.now()).as_millis()).unwrap_or(u32::MAX),
            operation: TOGETHER.to_owned(),
            key: first.key.to_vec(),
            trace: carried(),
            once: None,
        };
        let payload = seal(&head, &frames.into_payload()).ok()?;
        let calls = places.iter().map(|place| (*place, calls[*place].partition)).collect();
        Some(Sent { calls, subject: Intent::Call.at(&route.subject), payload })
    }

    /// Sends a batch and returns the outcome of each call in it.
    async fn ask_together(&self, sent: &Sent, wait: Duration) -> Vec<Try> {
        let each = |tried: &dyn Fn() -> Try| sent.calls.iter().map(|_| tried()).collect::<Vec<_>>();
        let message = match self.bus().request(&sent.subject, Vec::new(), sent.payload.clone(), wait).await {
            Ok(message) => message,
            Err(RequestError::Timeout(..)) => return each(&|| silent("the owner did not respond".to_owned())),
            Err(error) => return each(&|| Try::Again(error.to_string())),
        };
        let frames = match open::<ReplyHead>(&message.payload) {
            Ok((ReplyHead::Ok { .. }, payload)) => read(&payload),
            // The owner runs a version without batching, or is about to leave.
            Ok((ReplyHead::Service(error), _)) => return each(&|| Try::Again(error.message.clone())),
            Ok((ReplyHead::NotExecuted(reason), _)) => return each(&|| Try::Again(reason.clone())),
            Ok((ReplyHead::Overloaded(reason), _)) => return each(&|| refused(Refusal::Overloaded(reason.clone()))),
            Ok((ReplyHead::Unknown(reason), _)) => return each(&|| refused(Refusal::Unknown(reason.clone()))),
            Err(error) => Err(error),
        };
        let frames = frames.unwrap_or_default();
        if frames.len() != sent.calls.len() {
            return each(&|| refused(Refusal::Unknown("cannot decode the responses to the batch".to_owned())));
        }
        let answers = sent.calls.iter().zip(frames);
        answers
            .map(|((_, partition), payload)| read_reply(*partition, &Message { payload, ..Message::default() }))
            .collect()
    }
}
