//! A call's first attempt on a busy connection, where it is queued in a bundle. Start at `RouterRef::queue`.
//!
//! With many calls in flight, their state no longer fits in the processor's cache, and its size decides their cost. A
//! queued call therefore holds neither its payload nor any retry state. If it does not succeed in time, its caller
//! supplies the request again, and it continues like any other call.

use std::cell::Cell;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;

use super::attempt::{RemoteAttempt, RemoteRequest, StartedAttempt, read_reply};
use super::retry::AttemptPath;
use super::{Router, WriteLimit};
use crate::connect::BUNDLED_PAYLOAD_MAX_BYTES;
use crate::rpc::routes::{PreparedRoute, Route};
use crate::rpc::trace::trace_context;
use crate::rpc::wire::envelope::DedupHead;
use crate::rpc::wire::outgoing_head::OutgoingHead;
use crate::rpc::wire::{CallError, CallOptions, Caller, QueuedRequest, Reply, Resend};
use crate::types::{PartitionId, ReadFrom, RequestId, Time, may_write};

/// A call with a shorter timeout needs a timer from the start, or it might pass its deadline before it is late.
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
/// The typical size of a request without its key and value.
const OTHER_FIELDS_BYTES: usize = 64;

thread_local! {
    /// Holds a request between its encoding and its copy into a bundle.
    static MESSAGE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The router behind a [`Caller`].
pub(crate) enum RouterRef<'a> {
    Borrowed(&'a Router),
    /// A client replaces its router when the ring is recreated.
    Shared(Arc<Router>),
}

impl Deref for RouterRef<'_> {
    type Target = Router;

    fn deref(&self) -> &Router {
        match self {
            Self::Borrowed(router) => router,
            Self::Shared(router) => router,
        }
    }
}

impl<'a> RouterRef<'a> {
    /// `None` for an application's own `Caller`, which must see every call.
    pub(crate) fn of(caller: &'a dyn Caller) -> Option<Self> {
        match caller.local_router() {
            Some(router) => router.downcast_ref().map(Self::Borrowed),
            None => caller.client_router()?.downcast().ok().map(Self::Shared),
        }
    }

    /// Like `queue`, for a payload that is already encoded.
    pub(super) fn queue_encoded(
        self,
        key: &[u8],
        operation: &str,
        options: CallOptions,
        payload: &[u8],
    ) -> Option<QueuedCall<'a>> {
        self.queue(key, operation, options, payload.len(), |message| {
            message.extend_from_slice(payload);
            Some(())
        })
    }

    /// Queues the first attempt of a call. `append_payload` adds at least `payload_bytes`. Returns `None`, and sends
    /// nothing, if that fails, if the owner is unknown or local, or if the request cannot be bundled and sent now.
    pub(crate) fn queue(
        self,
        key: &[u8],
        operation: &str,
        mut options: CallOptions,
        payload_bytes: usize,
        append_payload: impl FnOnce(&mut Vec<u8>) -> Option<()>,
    ) -> Option<QueuedCall<'a>> {
        let bus = &*self.parts.bus;
        let fits = OTHER_FIELDS_BYTES + key.len() + payload_bytes <= BUNDLED_PAYLOAD_MAX_BYTES;
        if !fits || !bus.is_bundling() {
            return None;
        }
        let partition = self.partition(key);
        if self.owns(partition) {
            return None;
        }
        let route = self.parts.table.prepared_route(partition)?;
        let sent_at = self.now();
        let connects = bus.connects();

        let is_read = matches!(options.resend, Resend::Read);
        if may_write(is_read, operation) {
            options.timeout = WriteLimit::remaining(sent_at, options.timeout);
        }
        if options.timeout < MIN_TIMEOUT {
            return None;
        }

        let demand = route.link.demand(key.len() + payload_bytes, sent_at + options.timeout, is_read, operation);
        let timing = route.link.try_admit(self.link_io(), sent_at, demand)?;

        let id = match &mut options.resend {
            Resend::Once(id) => Some(*id.get_or_insert_with(|| RequestId::generate_at(&self.parts.chance, sent_at))),
            Resend::Never | Resend::Read => None,
        };
        let trace = trace_context();
        let head = OutgoingHead {
            partition,
            epoch: route.route.epoch,
            hops: 0,
            plain: false,
            remaining_ms: timing.remaining_ms,
            sent_at: timing.sent_at,
            operation,
            key,
            trace: trace.as_deref(),
            once: id.map(|id| DedupHead { id, age_ms: 0 }),
        };
        // A rejected request drops the buffer, so an oversized one is not retained.
        let mut message = MESSAGE_BUFFER.try_with(Cell::take).ok()?;
        head.begin(&mut message, payload_bytes).ok()?;
        append_payload(&mut message)?;
        let request = bus.queue_request(&route.call_subject, &message)?;
        MESSAGE_BUFFER.set(message);
        Some(QueuedCall { router: self, request, route, partition, options, sent_at, connects, ended: None })
    }
}

/// A call whose first attempt is in a bundle. Dropping it discards the response.
pub(crate) struct QueuedCall<'a> {
    router: RouterRef<'a>,
    request: Box<dyn QueuedRequest>,
    route: Arc<PreparedRoute>,
    partition: PartitionId,
    /// Includes the generated request ID, which retries must reuse.
    options: CallOptions,
    sent_at: Time,
    connects: u64,
    /// Set by any response other than a success from the expected owner.
    ended: Option<Box<StartedAttempt>>,
}

impl QueuedCall<'_> {
    /// Waits for the owner's reply without a timer. Returns `None` if the call must continue with [`Self::resume`].
    #[inline]
    pub(crate) fn poll_success(&mut self, context: &mut Context<'_>) -> Poll<Option<Reply>> {
        let Some(mut payload) = ready!(self.request.poll_until_late(context)) else { return Poll::Ready(None) };

        let Route { owner, epoch, .. } = &self.route.route;
        let partition = self.partition;

        if self.route.take_sample(self.sent_at) {
            self.router.replicas.latencies.record(owner, self.sent_at, self.router.now());
        }

        if matches!(self.options.resend, Resend::Read) {
            self.route.link.record_read_response(payload.len());
        }

        if self.route.strip_success_head(&mut payload) {
            return Poll::Ready(Some(Reply { partition, node: owner.node.clone(), epoch: *epoch, payload }));
        }

        self.ended = Some(Box::new(StartedAttempt::Ended(read_reply(partition, &payload))));
        Poll::Ready(None)
    }

    /// Completes the call, given the request that was queued. Unless `from` is the owner, a replica serves the read if
    /// the owner does not respond, and the reply then comes with a bound on its staleness.
    pub(crate) async fn resume(
        self,
        key: Bytes,
        operation: &str,
        payload: Bytes,
        from: ReadFrom,
    ) -> Result<(Reply, Option<Duration>), CallError> {
        let Self { router, request, route, options, sent_at, connects, ended, .. } = self;
        let mut call = router.begin_at(sent_at, key, operation, payload, options);
        call.replica_fallback = from != ReadFrom::Owner;
        call.record_attempt(sent_at, &router.resends);

        let path = AttemptPath { epoch: route.route.epoch, connects };
        let response_timeout = call.retry.response_timeout(path);
        let request = RemoteRequest::Queued(request);

        let attempt = match ended {
            Some(ended) => *ended,
            None => StartedAttempt::Remote(RemoteAttempt { route, path, sent_at, response_timeout, request }),
        };

        let reply = router.finish(&mut call, attempt).await?;
        Ok((reply, call.staleness))
    }
}
