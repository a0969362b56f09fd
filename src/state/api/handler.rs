//! The code that decides a turn: an application's [`StateHandler`], or any other handler over raw JSON.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::job_limits::JobLimits;
use super::messages::TurnMessages;
use super::turn::{Turn, TurnEffects};
use crate::consumer::StreamMessage;
use crate::service::{CallerHeaders, Form, Request, ServiceError};
use crate::state::data::sends::KeySend;
use crate::state::jobs::api::{JobAttempt, JobError, JobResult, PendingJob};
use crate::state::protocol::full_reply::FullReply;
use crate::types::{ErrorCode, RequestId};

/// Handles the events of keys whose state the ring keeps. See the [module's example](crate::state).
///
/// The methods that take a [`Turn`] are called one at a time for each key, in the order in which the events reach its
/// owner. Different keys run concurrently. A turn that takes longer than
/// [`NodeBuilder::call_timeout`](crate::NodeBuilder::call_timeout) is cancelled. So is a call with a generated request
/// ID that has waited for its key, when its caller's time runs out. If a turn fails, panics or is cancelled, nothing
/// changes.
#[async_trait]
pub trait StateHandler: Send + Sync + 'static {
    /// The state of one key. It is stored as JSON, which the previous and the next version of your program must be able
    /// to read. A state that cannot be decoded fails the key's turns, and is never reset.
    type State: Serialize + DeserializeOwned + Send;

    /// Handles a call or a [send](Turn::send), and returns its reply.
    ///
    /// # Errors
    /// The caller receives the error. A rejection, such as `bad_request`, `precondition_failed` or a code of your own,
    /// is recorded like a reply: a retry with the same request ID gets it again. After `internal`, `unknown` or a
    /// [retryable](ServiceError::is_retryable) code, a retry runs the handler again. A send is retried after any error.
    async fn call(&self, turn: &mut Turn<Self::State>, request: Request) -> Result<Bytes, ServiceError>;

    /// Handles a timer that [`Turn::set_timer`] or [`Turn::set_named_timer`] has set. It is never called early.
    ///
    /// # Errors
    /// The timer is retried with backoff until it succeeds or is cancelled. The default always fails.
    async fn timer(&self, turn: &mut Turn<Self::State>) -> Result<(), ServiceError> {
        let _ = turn;
        Err(ServiceError::internal("a timer has fired, but the handler does not implement StateHandler::timer"))
    }

    /// Handles a message of the stream that the ring [consumes](crate::state::Stateful::consume). The messages of a key
    /// come in stream order, and each changes the state exactly once.
    ///
    /// # Errors
    /// The message is retried or dead-lettered, as for [`Handler::handle`](crate::consumer::Handler::handle). The
    /// default always fails.
    async fn message(&self, turn: &mut Turn<Self::State>, message: &StreamMessage) -> Result<(), ServiceError> {
        let _ = (turn, message);
        Err(ServiceError::internal(
            "the ring consumes a stream, but the handler does not implement StateHandler::message",
        ))
    }

    /// Handles a key's next messages in one turn, in stream order. There is at least one, and only one unless
    /// [`Stateful::messages_per_turn`](crate::state::Stateful::messages_per_turn) is set. [`Turn::id`] is that of the
    /// last, and can change on a retry, so use [`Turn::message_id`] for external effects.
    ///
    /// The default passes each message to [`StateHandler::message`], with its own `Turn::id`.
    ///
    /// # Errors
    /// None of the messages takes effect, and they are repeated one per turn. Only such a turn counts towards a dead
    /// letter. After a [retryable](ServiceError::is_retryable) error, they are first retried together.
    async fn messages(&self, turn: &mut Turn<Self::State>, messages: &[StreamMessage]) -> Result<(), ServiceError> {
        for message in messages {
            turn.id = turn.message_id(message);
            self.message(turn, message).await?;
        }

        Ok(())
    }

    /// Runs an attempt at a [job](Turn::start_job), and returns its result. It holds no key, so it may take long and
    /// call the ring. The future is dropped if the job times out or is cancelled, or if its key moves. After a move or
    /// a crash, the next owner runs the job again.
    ///
    /// # Errors
    /// The job is retried after 1 s, doubling up to a minute, until its [attempts](crate::state::NewJob::attempts) are
    /// used up. A panic and a timeout count as errors. Return a refusal, such as a declined card, as the result. The
    /// default always fails.
    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        let _ = job;
        Err(JobError::new("the handler does not implement StateHandler::run_job"))
    }

    /// Handles the end of a job that was not cancelled. This commits exactly once for each job.
    ///
    /// # Errors
    /// The turn is retried like a timer, and delays the key's other results. The default always fails.
    async fn job_result(&self, turn: &mut Turn<Self::State>, result: JobResult) -> Result<(), ServiceError> {
        let _ = (turn, result);
        Err(ServiceError::internal("a job has ended, but the handler does not implement StateHandler::job_result"))
    }
}

/// The cause of a turn.
pub(crate) enum TurnEvent {
    /// Only a sidecar's worker gets the headers.
    Call(Request, #[cfg_attr(not(feature = "cli"), expect(dead_code))] CallerHeaders),
    /// With its name.
    Timer(Option<Arc<str>>),
    /// With the time that its attempt has left.
    Send(Arc<KeySend>, Duration),
    Message(TurnMessages),
    JobResult(JobResult),
}

pub(crate) struct TurnInput {
    pub(crate) key: Arc<str>,
    /// The same for every attempt.
    pub(crate) id: RequestId,
    /// Counts this owner's attempts, from 1.
    pub(crate) attempt: u32,
    /// As JSON.
    pub(crate) state: Option<Arc<str>>,
    /// The time until the key's unnamed timer fires.
    pub(crate) timer: Option<Duration>,
    pub(crate) named_timers: BTreeMap<String, Duration>,
    pub(crate) jobs: BTreeMap<String, PendingJob>,
    pub(crate) event: TurnEvent,
}

impl TurnInput {
    /// The body of the call, send, job or first message.
    pub(crate) fn payload(&self) -> &[u8] {
        match &self.event {
            TurnEvent::Call(request, _) => &request.payload,
            TurnEvent::Message(messages) => &messages.first().payload,
            TurnEvent::Send(send, _) => &send.body,
            TurnEvent::JobResult(result) => result.body(),
            TurnEvent::Timer(_) => &[],
        }
    }

    /// An estimate of the size of the turn's change.
    pub(in crate::state) fn bytes(&self) -> usize {
        self.payload().len() + self.state.as_deref().map_or(0, str::len)
    }
}

pub(crate) struct TurnOutput {
    pub(crate) reply: Bytes,
    pub(crate) effects: TurnEffects,
}

/// Why a turn has no output. It has changed nothing.
#[cfg_attr(not(feature = "cli"), expect(dead_code))]
pub(crate) enum TurnError {
    /// The caller gets this rejection or failure.
    Failed(ServiceError),
    /// Like `Failed`, for a result that cannot be used. Whatever the code, it is no rejection, and is not recorded.
    Invalid(ServiceError),
    /// Like `Failed`, but the turn did not reach the handler, and does not count as an attempt.
    Withheld(ServiceError),
    /// The handler went down during the turn. The ring repeats it, and the caller gets this `unavailable` error only at
    /// its deadline.
    Interrupted(ServiceError),
    /// Repeated like `Interrupted`, and not counted, like `Withheld`.
    NotStarted(ServiceError),
}

impl From<ServiceError> for TurnError {
    fn from(error: ServiceError) -> Self {
        Self::Failed(error)
    }
}

/// A handler whose states are JSON text.
#[async_trait]
pub(crate) trait RawHandler: Send + Sync + 'static {
    async fn run(&self, input: TurnInput) -> Result<TurnOutput, TurnError>;

    /// Also enforces the job's timeout, which starts when the job reaches the handler.
    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError>;

    fn job_limits(&self) -> Arc<JobLimits>;

    /// False if the limits are fixed and empty. A handoff then need not ask for running jobs.
    fn may_have_jobs(&self) -> bool {
        true
    }

    /// False while jobs would not reach the handler.
    fn takes_jobs(&self) -> bool {
        true
    }

    /// The operations for plain clients.
    fn operations(&self) -> Vec<&'static str>;

    /// Fails unless callers may use the operation.
    fn check_operation(&self, operation: &str) -> Result<(), ServiceError>;

    /// Whether only sends reach the operation.
    fn is_internal(&self, operation: &str) -> bool;

    /// Whether the operation is declared not to change anything.
    fn is_read(&self, operation: &str) -> bool;

    /// `None` if the handler takes a single stream message instead of a list.
    fn messages_per_turn(&self) -> Option<usize>;

    /// The size that the list of messages may have in this turn, as JSON. `None` as for `messages_per_turn`.
    fn room_for_messages(&self, _input: &TurnInput) -> Option<usize> {
        self.messages_per_turn().map(|_| usize::MAX)
    }

    /// Why other nodes should own this node's partitions for now.
    fn unable_to_serve(&self) -> Option<String> {
        None
    }

    /// Called when an operator has replaced or deleted the key's state, or wants one of its jobs to run.
    fn on_repair(&self, _key: &str) {}

    /// Restores the facts of a rejection, which its record lacks.
    fn restore_facts(&self, _rejection: &mut ServiceError) {}

    /// How many timers, how many sends and how many job results the handler can take at once for now.
    fn background_concurrency(&self) -> usize {
        usize::MAX
    }
}

/// Decodes and encodes the states of a [`StateHandler`].
pub(in crate::state) struct TypedHandler<H> {
    pub(in crate::state) handler: H,
    /// Including the reads. If there are none, any operation is accepted.
    pub(in crate::state) operations: Vec<&'static str>,
    pub(in crate::state) reads: Vec<&'static str>,
    pub(in crate::state) internal: Vec<&'static str>,
    pub(in crate::state) job_limits: Arc<JobLimits>,
    pub(in crate::state) messages_per_turn: Option<usize>,
}

impl<H: StateHandler> TypedHandler<H> {
    pub(in crate::state) fn new(handler: H) -> Self {
        Self {
            handler,
            operations: Vec::new(),
            reads: Vec::new(),
            internal: Vec::new(),
            job_limits: Arc::default(),
            messages_per_turn: None,
        }
    }

    async fn run_turn(&self, input: TurnInput) -> Result<TurnOutput, ServiceError> {
        let TurnInput { key, state, .. } = &input;
        let state = state.as_deref().map(serde_json::from_str).transpose().map_err(|error| {
            ServiceError::nothing_changed(
                ErrorCode::Internal,
                format!("cannot decode the state of key '{key:.64}': {error}"),
            )
        })?;

        let (mut turn, event) = Turn::begin(input, state);
        let reply = match event {
            TurnEvent::Call(request, _) => FullReply::escape(self.handler.call(&mut turn, request).await?)?,
            TurnEvent::Message(messages) => {
                self.handler.messages(&mut turn, messages.as_slice()).await.map(|()| Bytes::new())?
            }
            TurnEvent::Send(send, remaining) => {
                self.handler.call(&mut turn, request_of(&send, remaining)).await.map(|_| Bytes::new())?
            }
            TurnEvent::JobResult(result) => self.handler.job_result(&mut turn, result).await.map(|()| Bytes::new())?,
            TurnEvent::Timer(_) => self.handler.timer(&mut turn).await.map(|()| Bytes::new())?,
        };

        Ok(TurnOutput { reply, effects: turn.into_effects()? })
    }
}

fn request_of(send: &KeySend, remaining: Duration) -> Request {
    Request {
        operation: send.operation.clone(),
        key: Bytes::copy_from_slice(send.to.as_bytes()),
        payload: send.body.clone(),
        form: Form::Native,
        remaining,
        once: None,
    }
}

#[async_trait]
impl<H: StateHandler> RawHandler for TypedHandler<H> {
    async fn run(&self, input: TurnInput) -> Result<TurnOutput, TurnError> {
        let result = AssertUnwindSafe(self.run_turn(input)).catch_unwind().await;

        Ok(result.map_err(|_| ServiceError::nothing_changed(ErrorCode::Internal, "the handler panicked"))??)
    }

    async fn run_job(&self, job: JobAttempt) -> Result<Bytes, JobError> {
        let limit = job.timeout();
        let run = AssertUnwindSafe(async { self.handler.run_job(job).await }).catch_unwind();

        match tokio::time::timeout(limit, run).await {
            Ok(Ok(ended)) => ended,
            Ok(Err(_)) => Err(JobError::new("the handler panicked")),
            Err(_) => Err(JobError::new(format!("the job did not finish within its timeout of {limit:?}"))),
        }
    }

    fn job_limits(&self) -> Arc<JobLimits> {
        Arc::clone(&self.job_limits)
    }

    fn may_have_jobs(&self) -> bool {
        !self.job_limits.by_operation.is_empty()
    }

    fn operations(&self) -> Vec<&'static str> {
        self.operations.iter().copied().filter(|operation| !self.is_internal(operation)).collect()
    }

    fn check_operation(&self, operation: &str) -> Result<(), ServiceError> {
        if operation.starts_with('$') {
            return Err(ServiceError::bad_request(format!("invalid operation '{operation:.64}': '$' is reserved")));
        }

        if (self.operations.is_empty() || self.operations.contains(&operation)) && !self.is_internal(operation) {
            return Ok(());
        }

        Err(ServiceError::unknown_operation(operation, &self.operations()))
    }

    fn is_internal(&self, operation: &str) -> bool {
        self.internal.contains(&operation)
    }

    fn is_read(&self, operation: &str) -> bool {
        self.reads.contains(&operation) && !self.is_internal(operation)
    }

    fn messages_per_turn(&self) -> Option<usize> {
        self.messages_per_turn
    }
}
