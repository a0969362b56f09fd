//! The caller's side of RPC: finds a key's owner, sends it the request and retries when that is safe.
//!
//! A request that was definitely not executed is retried until the caller's deadline. A request without a response has
//! an unknown outcome: it is retried, with the same request ID, only if the caller declared that safe, and otherwise
//! fails as unknown. Start at `Router::finish`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;

use super::attempt::{Asking, EarlierSendings, Try, read_reply, refused, silent, unknown};
use super::bus::{Bus, BusError, Message, RequestError};
use super::call::{CallError, How, OneCall, Reply};
use super::copies::CopySources;
use super::envelope::{CallHead, EnvelopeError, OnceHead, seal};
use super::resend::{Sendings, Way};
use super::server::{Answer, Job, Server};
use super::subject::Intent;
use super::table::{Route, RouteTable};
use super::trace::carried;
use crate::health::HealthBoard;
use crate::service::{Form, Notes, Request, ServiceError, UNKNOWN};
use crate::types::{
    Chance, Clock, Epoch, KeyHash, Once, PartitionCount, PartitionId, RequestId, Striped, Time, within,
};

/// Initial retry backoff; doubles, with jitter, up to [`LAST_PAUSE`]. A route change ends it early.
const FIRST_PAUSE: Duration = Duration::from_millis(4);
const LAST_PAUSE: Duration = Duration::from_millis(200);
/// Unanswered attempts after which replicas may serve a read. They take nearly two seconds, by which time a merely busy
/// owner has responded.
const SILENCES: u32 = 3;
/// How long a read on a suspended local owner waits for its followers' confirmation before falling back to a replica
/// read.
const CONFIRMED_WITHIN: Duration = Duration::from_millis(500);
/// How often a waiting attempt checks for a new owner or a reconnect.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The dependencies of a router.
pub struct RouterParts {
    /// Carries calls to remote owners.
    pub bus: Arc<dyn Bus>,
    /// The routing table.
    pub table: RouteTable,
    /// For deadlines.
    pub clock: Arc<dyn Clock>,
    /// For jitter.
    pub chance: Chance,
    /// Hashes keys to partitions.
    pub key_hash: KeyHash,
    /// The number of partitions.
    pub partitions: PartitionCount,
}

/// Routes calls to owners.
pub struct Router {
    parts: RouterParts,
    /// This process's server, if it is a node. Calls to local partitions bypass the network.
    server: Striped<RwLock<Option<Arc<Server>>>>,
    resends: AtomicU64,
    pub(super) copies: CopySources,
    health: HealthBoard,
    notes: OnceLock<Arc<Notes>>,
}

/// The state of one call across all its attempts.
pub(super) struct Call<'a> {
    pub(super) partition: PartitionId,
    pub(super) key: Bytes,
    pub(super) operation: &'a str,
    pub(super) payload: Bytes,
    timeout: Duration,
    pub(super) deadline: Time,
    sendings: Sendings,
    /// Earlier attempts that may still get a response, for example after being parked in a handoff.
    earlier: EarlierSendings,
    /// The call is a read that replicas may serve if the owner does not respond.
    pub(super) copies_may_answer: bool,
    /// The staleness bound of the response, if a replica served it.
    pub(super) age: Option<Duration>,
    /// The epoch at which the owner was unreachable, and how many times in a row. A single failure may be a handoff not
    /// yet seen here.
    nobody: (Epoch, u32),
}

/// The result of waiting for a response to any attempt of a call.
enum Heard {
    /// The result of the current attempt.
    This(Result<Message, RequestError>),
    /// An earlier attempt succeeded.
    Earlier(Reply),
    Nothing,
}

impl Router {
    /// Creates a router.
    pub fn new(parts: RouterParts) -> Self {
        Self {
            parts,
            server: Striped::default(),
            resends: AtomicU64::new(0),
            copies: CopySources::default(),
            health: HealthBoard::default(),
            notes: OnceLock::new(),
        }
    }

    /// The health of the nodes, if this process receives their reports.
    pub(crate) fn health(&self) -> &HealthBoard {
        &self.health
    }

    /// Sets where calls that reach no owner are recorded.
    pub(crate) fn note_in(&self, notes: Arc<Notes>) {
        let _ = self.notes.set(notes);
    }

    pub(crate) fn notes(&self) -> Option<&Notes> {
        self.notes.get().map(Arc::as_ref)
    }

    fn give_up(&self, call: &mut Call<'_>, waited: Duration, reason: String) -> CallError {
        let error = call.sendings.over(call.partition, waited, reason);
        if let Some(notes) = self.notes() {
            notes.refused((call.operation, call.partition), error.code(), &error);
        }
        error
    }

    /// Sets the server that directly receives requests for locally owned partitions.
    pub fn set_server(&self, server: Option<Arc<Server>>) {
        self.server.iter().for_each(|known| known.write().unwrap_or_else(PoisonError::into_inner).clone_from(&server));
    }

    /// The partition of a key.
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.parts.key_hash.partition(key, self.parts.partitions)
    }

    pub(super) fn partition_count(&self) -> PartitionCount {
        self.parts.partitions
    }

    /// The routing table.
    pub fn table(&self) -> &RouteTable {
        &self.parts.table
    }

    /// Whether this process currently serves the partition, judged by local state only.
    pub fn serves(&self, partition: PartitionId) -> bool {
        self.server().is_some_and(|server| server.is_serving(partition))
    }

    /// Number of retries sent after an attempt with an unknown outcome.
    pub fn resends(&self) -> u64 {
        self.resends.load(Ordering::Relaxed)
    }

    pub(super) fn server(&self) -> Option<Arc<Server>> {
        self.server.local().read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    async fn attempt(&self, call: &mut Call<'_>) -> Try {
        while let Some(Some(answer)) = call.earlier.next().now_or_never() {
            if let Some(reply) = call.heard(answer) {
                return Try::Done(Ok(reply));
            }
        }
        let server = self.server();
        if let Some(server) = server.filter(|server| server.is_here(call.partition)) {
            return self.ask_here(&server, call).await;
        }
        match self.parts.table.route(call.partition) {
            Some(route) => Box::pin(self.ask_owner(&route, call)).await,
            None => {
                call.found_nobody(Epoch::ZERO);
                Try::Again("the partition has no owner".to_owned())
            }
        }
    }

    fn left(&self, call: &Call<'_>) -> Duration {
        call.deadline.since(self.parts.clock.now())
    }

    async fn ask_here(&self, server: &Arc<Server>, call: &mut Call<'_>) -> Try {
        let now = self.parts.clock.now();
        let is_cut_off = call.copies_may_answer && server.is_suspended(call.partition);
        let patience = if is_cut_off { CONFIRMED_WITHIN } else { Duration::MAX };
        let (left, once) = (call.deadline.since(now).min(patience), self.send(call, now));
        let job = Job {
            partition: call.partition,
            epoch: Epoch::ZERO,
            hops: 0,
            request: Request {
                operation: call.operation.to_owned(),
                key: call.key.clone(),
                payload: call.payload.clone(),
                form: Form::Native,
                remaining: left,
                once,
            },
            trace: carried(),
            deadline: now + left,
            answer: Answer::Nobody,
        };
        let answer = server.submit(job).await;
        let answer = within(left + LAST_PAUSE, answer).await;
        if is_cut_off && !matches!(answer, Some(Ok(Ok(_)))) {
            call.nobody = (Epoch::ZERO, 2);
        }
        match answer {
            Some(Ok(Ok(reply))) => Try::Done(Ok(reply)),
            Some(Ok(Err(refusal))) => refused(refusal),
            Some(Err(_)) => Try::Unsure("execution was interrupted".to_owned()),
            None => Try::Unsure("the service did not respond in time".to_owned()),
        }
    }

    /// Records an attempt and counts it if it is a retry. Returns its deduplication data.
    pub(super) fn send(&self, call: &mut Call<'_>, now: Time) -> Option<Once> {
        if call.sendings.is_again() {
            self.resends.fetch_add(1, Ordering::Relaxed);
        }
        call.sendings.send(now)
    }

    async fn ask_owner(&self, route: &Route, call: &mut Call<'_>) -> Try {
        let now = self.parts.clock.now();
        let (left, once) = (call.deadline.since(now), self.send(call, now));
        let head = CallHead {
            partition: call.partition,
            epoch: route.epoch,
            hops: 0,
            plain: false,
            remaining_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            operation: call.operation.to_owned(),
            key: call.key.to_vec(),
            trace: carried(),
            once: once.map(|once| OnceHead::leaving(once, now)),
        };
        let message = match seal(&head, &call.payload) {
            Ok(message) => message,
            Err(EnvelopeError::HeadTooLarge(size)) => {
                return Try::Done(Err(CallError::TooLarge { size, limit: usize::from(u16::MAX) }));
            }
            Err(error) => return Try::Done(Err(unknown(call.partition, error.to_string()))),
        };
        let intent = if once.is_some_and(|once| once.again) { Intent::Again } else { Intent::Call };
        let subject = intent.at(&route.subject);
        let way = Way { epoch: route.epoch, connects: self.parts.bus.connects() };
        let wait = call.sendings.wait(way).map_or(left, |wait| self.parts.chance.jittered(wait * 4 / 3).min(left));
        let bus = Arc::clone(&self.parts.bus);
        let asking = async move { bus.request(&subject, Vec::new(), message, left).await }.boxed();
        let answer = match self.answer_of(asking, way, wait, call).await {
            Heard::This(answer) => answer,
            Heard::Earlier(reply) => return Try::Done(Ok(reply)),
            Heard::Nothing => return silent(format!("owner {} did not respond", route.owner)),
        };
        match answer {
            Ok(message) => {
                self.copies.nearness.answered(&route.owner, now, self.now());
                read_reply(call.partition, &message)
            }
            Err(RequestError::NoResponders(_)) => {
                call.found_nobody(route.epoch);
                Try::Again(format!("owner {} is not reachable", route.owner))
            }
            Err(RequestError::NotSent(BusError::TooLarge { size, limit })) => {
                Try::Done(Err(CallError::TooLarge { size, limit }))
            }
            Err(RequestError::NotSent(error)) => {
                // Without a connection the owner counts as unreachable.
                call.found_nobody(route.epoch);
                Try::Again(error.to_string())
            }
            Err(RequestError::Timeout(..)) => silent(format!("owner {} did not respond in time", route.owner)),
        }
    }

    /// Waits for a response to this or an earlier attempt. Returns `Heard::Nothing` once a retry is better: `wait` has
    /// passed, the owner has changed, or a reconnect has lost the request.
    async fn answer_of(&self, mut asking: Asking, way: Way, wait: Duration, call: &mut Call<'_>) -> Heard {
        if !call.sendings.resends() {
            return Heard::This(asking.await);
        }
        let until = self.parts.clock.now() + wait;
        loop {
            let left = until.since(self.parts.clock.now());
            let earlier = &mut call.earlier;
            let answer = async {
                tokio::select! {
                    biased;
                    answer = &mut asking => Ok(answer),
                    Some(answer) = earlier.next() => Err(answer),
                }
            };
            match tokio::time::timeout(left.min(LOOK_EVERY), answer).await {
                Ok(Ok(answer)) => return Heard::This(answer),
                Ok(Err(earlier)) => match call.heard(earlier) {
                    Some(reply) => return Heard::Earlier(reply),
                    // The current attempt is still in flight.
                    None => continue,
                },
                Err(_) => {}
            }
            let epoch = self.parts.table.route(call.partition).map(|route| route.epoch);
            let moved = epoch.is_some_and(|epoch| epoch != way.epoch);
            if left <= LOOK_EVERY || moved || self.parts.bus.connects() != way.connects {
                call.earlier.push(asking);
                return Heard::Nothing;
            }
        }
    }

    /// Ends the call with a rejection, after waiting for any earlier attempt that may have been executed. A success
    /// from one of those wins.
    async fn refuse(&self, call: &mut Call<'_>, error: ServiceError) -> Result<Reply, CallError> {
        while call.sendings.doubts(&error) {
            match tokio::time::timeout(self.left(call), call.earlier.next()).await {
                Ok(Some(answer)) => match call.heard(answer) {
                    Some(reply) => return Ok(reply),
                    None => continue,
                },
                Ok(None) | Err(_) => break,
            }
        }
        Err(call.sendings.refused(call.partition, error))
    }

    /// Decides what follows an attempt.
    fn after(&self, call: &mut Call<'_>, tried: Try, pause: Duration) -> Next {
        let (partition, again, resends) = (call.partition, call.sendings.is_again(), call.sendings.resends());
        match tried {
            // The encoded age has grown by a byte. The earlier attempt did fit, and may have been executed.
            Try::Done(Err(error @ CallError::TooLarge { .. })) if again => {
                Next::End(Err(call.sendings.over(partition, call.timeout, error.to_string())))
            }
            Try::Done(result) => Next::End(result),
            Try::Again(reason) => Next::Try(reason, Some(pause)),
            Try::Overloaded(reason) if again => Next::Try(reason, Some(call.sendings.pause())),
            Try::Overloaded(reason) => Next::End(Err(CallError::Overloaded { partition, reason })),
            Try::TooFewCopies(error) if call.sendings.waits_for_copies(self.parts.clock.now(), call.timeout) => {
                Next::Try(error.message, Some(pause))
            }
            Try::Refused(ServiceError { code, message }) if code == UNKNOWN && resends => {
                call.sendings.unanswered(message.clone());
                Next::Try(message, Some(call.sendings.pause()))
            }
            Try::TooFewCopies(error) | Try::Refused(error) => Next::Refused(error),
            Try::Unsure(reason) | Try::Silent(reason) if !resends => Next::End(Err(unknown(partition, reason))),
            Try::Unsure(reason) => {
                call.sendings.unanswered(reason.clone());
                Next::Try(reason, Some(call.sendings.pause()))
            }
            Try::Silent(reason) => {
                call.sendings.unanswered(reason.clone());
                Next::Try(reason, None)
            }
        }
    }
}

/// The step that follows an attempt.
enum Next {
    End(Result<Reply, CallError>),
    Refused(ServiceError),
    /// Retry for the given reason, after a backoff or immediately.
    Try(String, Option<Duration>),
}

impl Call<'_> {
    /// Whether the call is read-only.
    pub(super) fn reads(&self) -> bool {
        self.sendings.reads()
    }

    fn found_nobody(&mut self, epoch: Epoch) {
        self.nobody = (epoch, if self.nobody.0 == epoch { self.nobody.1 + 1 } else { 1 });
    }

    /// Handles the result of an earlier attempt. Returns the reply if it succeeded. An attempt that was definitely not
    /// executed stops counting as unresolved.
    fn heard(&mut self, answer: Result<Message, RequestError>) -> Option<Reply> {
        let tried = match answer {
            Ok(message) => read_reply(self.partition, &message),
            Err(RequestError::Timeout(..)) => return None,
            Err(RequestError::NoResponders(_) | RequestError::NotSent(_)) => Try::Again(String::new()),
        };
        match tried {
            Try::Done(Ok(reply)) => return Some(reply),
            Try::Refused(error) if error.code == UNKNOWN => {}
            Try::Done(Err(_)) | Try::Unsure(_) | Try::Silent(_) => {}
            Try::Again(_) | Try::TooFewCopies(_) | Try::Refused(_) | Try::Overloaded(_) => self.sendings.not_executed(),
        }
        None
    }
}

impl Router {
    pub(super) fn now(&self) -> Time {
        self.parts.clock.now()
    }

    pub(super) fn chance(&self) -> &Chance {
        &self.parts.chance
    }

    pub(super) fn bus(&self) -> &dyn Bus {
        &*self.parts.bus
    }

    pub(super) fn begin<'a>(&self, one: &'a OneCall, timeout: Duration) -> Call<'a> {
        let how = How { timeout, resend: one.resend };
        let call = self.begin_with((one.key.clone(), &one.operation, one.payload.clone()), how);
        Call { partition: one.partition.unwrap_or(call.partition), ..call }
    }

    pub(super) fn begin_with<'a>(&self, (key, operation, payload): (Bytes, &'a str, Bytes), how: How) -> Call<'a> {
        let How { timeout, resend } = how;
        let now = self.now();
        let (partition, deadline) = (self.partition(&key), now + timeout);
        let sendings = Sendings::new(resend, || RequestId::draw_at(&self.parts.chance, now));
        let (earlier, copies_may_answer) = (EarlierSendings::default(), false);
        Call {
            partition,
            key,
            operation,
            payload,
            timeout,
            deadline,
            sendings,
            earlier,
            copies_may_answer,
            age: None,
            nobody: (Epoch::ZERO, 0),
        }
    }

    /// Retries until the call has a result. `tried` is the outcome of the first attempt, if it was already made.
    pub(super) async fn finish(&self, call: &mut Call<'_>, tried: Option<Try>) -> Result<Reply, CallError> {
        let tried = match tried {
            Some(tried) => tried,
            None => self.attempt(call).await,
        };
        match tried {
            Try::Done(Ok(reply)) => Ok(reply),
            // Boxed, so that the rare retry path does not enlarge every call's future.
            tried => Box::pin(self.keep_trying(call, Some(tried))).await,
        }
    }

    async fn keep_trying(&self, call: &mut Call<'_>, mut tried: Option<Try>) -> Result<Reply, CallError> {
        let (partition, timeout, deadline) = (call.partition, call.timeout, call.deadline);
        let mut changes = None;
        let (mut pause, mut silences) = (FIRST_PAUSE, 0);
        loop {
            let tried = match tried.take() {
                Some(tried) => tried,
                None => self.attempt(call).await,
            };
            let (reason, wait) = match self.after(call, tried, pause) {
                Next::End(result) => return result,
                Next::Refused(error) => return self.refuse(call, error).await,
                Next::Try(reason, wait) => (reason, wait),
            };
            silences += u32::from(wait.is_none());
            if call.copies_may_answer && (silences >= SILENCES || call.nobody.1 > 1) {
                let asked = call.asked();
                if let Some((reply, age)) = self.ask_copies(&asked).await {
                    // Prefer the owner's response if it has arrived meanwhile.
                    let owners = call.earlier.next().now_or_never().flatten().and_then(|answer| call.heard(answer));
                    call.age = owners.is_none().then_some(age);
                    return Ok(owners.unwrap_or(reply));
                }
            }
            let now = self.parts.clock.now();
            if let Some(lost) = self.parts.table.lost(partition, now, deadline) {
                let waited = timeout.saturating_sub(deadline.since(now));
                return Err(self.give_up(call, waited, lost));
            }
            let left = self.left(call);
            if left <= FIRST_PAUSE {
                return Err(self.give_up(call, timeout, reason));
            }
            let changes = changes.get_or_insert_with(|| self.parts.table.subscribe());
            if let Some(wait) = wait {
                let jittered = self.parts.chance.jittered(wait);
                // A route change triggers an immediate retry; this sleep bounds their rate.
                tokio::time::sleep(FIRST_PAUSE / 4).await;
                let _ = tokio::time::timeout(jittered.min(left), changes.changed()).await;
                pause = (pause * 2).min(LAST_PAUSE);
            }
            changes.mark_unchanged();
        }
    }
}
