//! One attempt on another node: waits for the link, sends the request, and waits until a response arrives or a retry is
//! better. Start at `RemoteCaller::call_remote`.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::FutureExt;

use super::attempt::{
    AttemptOutcome, RemoteAttempt, RemoteRequest, ResponseFuture, no_response, outcome_of_denial, read_reply,
    unknown_error,
};
use super::call_state::{CallState, UnreachableCount};
use super::retry::AttemptPath;
use crate::rpc::routes::{LatencyTracker, LinkDenial, LinkIo, PreparedRoute, RouteTable};
use crate::rpc::trace::trace_context;
use crate::rpc::wire::envelope::{CallTiming, EnvelopeError};
use crate::rpc::wire::subject::Intent;
use crate::rpc::wire::{BusError, CallError, Message, Reply, RequestError};
use crate::types::{PartitionId, RandomSource, Time};

/// How often a waiting attempt checks for a new owner or a reconnect.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a read waits for a silent owner before replicas may serve it. A merely busy owner has responded by then.
const SILENCE_BEFORE_FALLBACK: Duration = Duration::from_millis(1750);
/// The owner ignores it, but a request with a header is not bundled.
const LONG_POLL_HEADER: &str = "Nats-Ring-Long-Poll";

/// The result of waiting for a response to any attempt of a call.
enum AttemptWait {
    /// The result of the current attempt.
    Current(Result<Message, RequestError>),
    /// An earlier attempt succeeded.
    Earlier(Reply),
    /// The current attempt has joined the earlier ones, and the call should be retried.
    NoResponse,
}

/// The parts of a router that an attempt on another node needs.
#[derive(Clone, Copy)]
pub(super) struct RemoteCaller<'a> {
    pub(super) io: LinkIo<'a>,
    pub(super) table: &'a RouteTable,
    pub(super) chance: &'a RandomSource,
    pub(super) latencies: &'a LatencyTracker,
    pub(super) resends: &'a AtomicU64,
}

impl RemoteCaller<'_> {
    /// Encodes an attempt that the link has admitted.
    pub(super) fn encode_attempt(
        self,
        call: &mut CallState<'_>,
        route: Arc<PreparedRoute>,
        now: Time,
        timing: CallTiming,
    ) -> Result<RemoteAttempt, CallError> {
        let epoch = route.route.epoch;
        let dedup = call.record_attempt(now, self.resends);
        let message =
            call.seal(epoch, now, timing, dedup, trace_context().as_deref()).map_err(|error| match error {
                EnvelopeError::HeadTooLarge(size) => CallError::TooLarge { size, limit: usize::from(u16::MAX) },
                error => unknown_error(call.partition, error.to_string()),
            })?;

        let path = AttemptPath { epoch, connects: self.io.bus.connects() };
        let intent = if dedup.is_some_and(|dedup| dedup.again) { Intent::Again } else { Intent::Call };
        let request = RemoteRequest::Unsent(intent, message);
        let response_timeout = call.retry.response_timeout(path);

        Ok(RemoteAttempt { route, path, sent_at: now, response_timeout, request })
    }

    /// Makes an attempt once the link admits it, unless an earlier attempt succeeds first.
    pub(super) async fn call_when_admitted(
        self,
        route: Arc<PreparedRoute>,
        call: &mut CallState<'_>,
    ) -> AttemptOutcome {
        let rerouted = self.table.rerouted(call.partition, &route.route);
        let demand = call.demand(&route);
        let may_fall_back = call.replica_fallback;

        let admitted = tokio::select! {
            biased;
            Some(reply) = earlier_success(call) => return AttemptOutcome::Done(Ok(reply)),
            admitted = route.link.admit(self.io, demand, rerouted) => admitted,
            () = tokio::time::sleep(SILENCE_BEFORE_FALLBACK), if may_fall_back => {
                call.unreachable = UnreachableCount::OWNER_DOWN;
                return AttemptOutcome::Retry(format!("owner {} did not respond", route.route.owner));
            }
        };
        if let Err(LinkDenial::Unavailable(_)) = admitted {
            call.record_unreachable(route.route.epoch);
        }

        match admitted.map(|timing| self.encode_attempt(call, route, self.io.clock.now(), timing)) {
            Ok(Ok(attempt)) => self.call_remote(attempt, call).await,
            Ok(Err(error)) => AttemptOutcome::Done(Err(error)),
            Err(denial) => outcome_of_denial(&denial),
        }
    }

    pub(super) async fn call_remote(self, attempt: RemoteAttempt, call: &mut CallState<'_>) -> AttemptOutcome {
        let RemoteAttempt { route: prepared, path, sent_at, response_timeout, request } = attempt;
        let route = &prepared.route;
        let remaining = call.deadline.since(sent_at);

        // Jitter yields half to all of its argument, so 4/3 centres the result on the nominal timeout.
        let response_timeout = response_timeout
            .map_or(remaining, |response_timeout| self.chance.jittered(response_timeout * 4 / 3).min(remaining));
        let in_flight = match request {
            RemoteRequest::Queued(request) => {
                request.into_response(prepared.call_subject.clone(), self.io.clock.now().since(sent_at), remaining)
            }
            RemoteRequest::Unsent(intent, message) => {
                let bus = Arc::clone(self.io.bus);
                let subject = intent.at(&route.subject);
                async move { bus.request(&subject, Vec::new(), message.into(), remaining).await }.boxed()
            }
            RemoteRequest::LongPoll(message) => {
                let bus = Arc::clone(self.io.bus);
                let subject = Intent::Call.at(&route.subject);
                let headers = vec![(LONG_POLL_HEADER.to_owned(), "1".to_owned())];

                async move { bus.request(&subject, headers, message.into(), remaining).await }.boxed()
            }
        };

        let response = match self.await_response(in_flight, &prepared, path, sent_at, response_timeout, call).await {
            AttemptWait::Current(response) => response,
            AttemptWait::Earlier(reply) => return AttemptOutcome::Done(Ok(reply)),
            AttemptWait::NoResponse => return no_response(format!("owner {} did not respond", route.owner)),
        };

        match response {
            Ok(message) => {
                self.latencies.record(&route.owner, sent_at, self.io.clock.now());

                let outcome = read_reply(call.partition, &message.payload);
                if call.retry.is_read() && matches!(outcome, AttemptOutcome::Done(Ok(_))) {
                    prepared.link.record_read_response(message.payload.len());
                }
                outcome
            }
            Err(RequestError::NoResponders(_)) => {
                prepared.link.mark_overdue();
                call.record_unreachable(route.epoch);
                AttemptOutcome::Retry(format!("owner {} is not reachable", route.owner))
            }
            Err(RequestError::NotSent(BusError::TooLarge { size, limit })) => {
                AttemptOutcome::Done(Err(CallError::TooLarge { size, limit }))
            }
            Err(RequestError::NotSent(error)) => {
                // Without a connection the owner counts as unreachable.
                call.record_unreachable(route.epoch);
                AttemptOutcome::Retry(error.to_string())
            }
            Err(RequestError::Timeout(..)) => {
                prepared.link.mark_overdue();
                no_response(format!("owner {} did not respond in time", route.owner))
            }
        }
    }

    /// Waits for a response to this or an earlier attempt. Returns `AttemptWait::NoResponse` once a retry is better:
    /// the owner has changed, a reconnect has lost the request, or `response_timeout` has passed since `sent_at` and
    /// the link allows a resend.
    async fn await_response(
        self,
        mut in_flight: ResponseFuture,
        route: &PreparedRoute,
        path: AttemptPath,
        sent_at: Time,
        response_timeout: Duration,
        call: &mut CallState<'_>,
    ) -> AttemptWait {
        if !call.retry.may_resend() {
            return AttemptWait::Current(in_flight.await);
        }

        let retry_at = sent_at + response_timeout;
        let mut check_at = retry_at.min(sent_at + POLL_INTERVAL);
        let mut known_losses = None;
        loop {
            tokio::select! {
                biased;
                response = &mut in_flight => return AttemptWait::Current(response),
                Some(reply) = earlier_success(call) => return AttemptWait::Earlier(reply),
                () = tokio::time::sleep(check_at.since(self.io.clock.now())) => {}
            }

            let now = self.io.clock.now().max(check_at);
            let is_owner_silent = call.replica_fallback && now.since(sent_at) >= SILENCE_BEFORE_FALLBACK;
            if is_owner_silent {
                call.unreachable = UnreachableCount::OWNER_DOWN;
            }

            route.link.mark_overdue();

            // An owner that changes server loses the request, and takes longer than the regular attempts last.
            let losses = route.link.losses();
            let may_be_lost = known_losses.is_some() && known_losses != losses;
            known_losses = losses;

            let demand = call.demand(route);
            let is_futile =
                is_owner_silent || may_be_lost || now >= call.deadline || self.has_path_changed(call.partition, path);
            if is_futile || now >= retry_at && route.link.take_resend(self.io, sent_at, demand) {
                call.earlier_attempts.push(in_flight);
                return AttemptWait::NoResponse;
            }

            if retry_at.since(now) <= 2 * POLL_INTERVAL {
                route.link.prepare_resend(self.io, sent_at, demand);
            }
            let next_limit = if now < retry_at { retry_at } else { call.deadline };
            check_at = next_limit.min(now + POLL_INTERVAL);
        }
    }

    /// Whether the partition has another owner, or this process another connection.
    pub(super) fn has_path_changed(self, partition: PartitionId, path: AttemptPath) -> bool {
        let has_new_owner = self.table.prepared_route(partition).is_some_and(|new| new.route.epoch != path.epoch);

        has_new_owner || self.io.bus.connects() != path.connects
    }
}

/// Waits for an earlier attempt to succeed. Returns `None` once none can.
async fn earlier_success(call: &mut CallState<'_>) -> Option<Reply> {
    loop {
        let response = call.earlier_attempts.next().await?;
        if let Some(reply) = call.resolve_earlier(response) {
            return Some(reply);
        }
    }
}
