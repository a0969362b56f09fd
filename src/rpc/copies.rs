//! Reads served by a replica, either by preference or because the owner does not respond.
//!
//! A replica's response carries an upper bound on its staleness. The service that holds the replica decides whether the
//! consistency level permits the read. Start at `Router::read`.

use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::attempt::{Try, read_reply};
use super::call::{CallError, How, Reply, Resend};
use super::envelope::{CallHead, seal};
use super::nearness::Nearness;
use super::router::{Call, Router};
use super::subject::{self, Intent};
use super::trace::carried;
use crate::health::LOAD_STEPS;
use crate::service::{Form, Request, ServiceError};
use crate::types::{Epoch, NodeId, PartitionId, ReadFrom, Time};

/// Prefix that marks an operation as a replica read.
pub(crate) const OF_COPY: &str = "of-copy.";
/// How long to wait for one replica before trying another.
const COPY_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum number of remote replicas queried per attempt.
const COPIES_ASKED: usize = 2;
/// Load difference within which replicas count as equal. Load reports are seconds old, so always choosing the minimum
/// would herd all readers from one node to the next.
const LOAD_STEPS_ALIKE: u8 = 1;

/// Staleness as reported to clients: seconds, rounded up to a tenth.
pub(crate) fn stale_seconds(age: Duration) -> f64 {
    (age.as_secs_f64() * 10.0).ceil() / 10.0
}

/// Appends a `stale` field to a response that is a non-empty JSON object.
pub(crate) fn with_stale(answer: Bytes, age: Duration) -> Bytes {
    match answer.strip_suffix(b"}") {
        Some(fields) if fields.starts_with(b"{\"") => {
            [fields, format!(r#","stale":{}}}"#, stale_seconds(age)).as_bytes()].concat().into()
        }
        _ => answer,
    }
}

/// A replica's response to a read.
#[derive(Debug, Clone)]
pub(crate) struct CopyAnswer {
    pub(crate) payload: Bytes,
    /// Staleness bound: the replica has every write older than this.
    pub(crate) age: Duration,
}

impl CopyAnswer {
    /// Encodes the response: the age in milliseconds, then the service's payload.
    pub(crate) fn sealed(&self) -> Bytes {
        let mut message = BytesMut::with_capacity(4 + self.payload.len());
        message.put_u32_le(u32::try_from(self.age.as_millis()).unwrap_or(u32::MAX));
        message.put_slice(&self.payload);
        message.freeze()
    }

    fn open(message: &Bytes) -> Option<Self> {
        let age_ms = u32::from_le_bytes(message.get(..4)?.try_into().ok()?);
        Some(Self { payload: message.slice(4..), age: Duration::from_millis(age_ms.into()) })
    }
}

/// Read access to this process's replicas.
pub(crate) trait ReadCopies: Send + Sync {
    /// The node that holds the replicas.
    fn me(&self) -> &NodeId;

    /// Executes a read against the local replica of the partition.
    fn read(&self, partition: PartitionId, request: &Request) -> Result<CopyAnswer, ServiceError>;
}

/// Returns a partition's in-sync set, including the owner, as known locally.
pub(crate) type Holders = Arc<dyn Fn(PartitionId) -> Vec<NodeId> + Send + Sync>;

/// The router's means of finding and choosing replicas.
#[derive(Default)]
pub(super) struct CopySources {
    holders: RwLock<Option<Holders>>,
    here: RwLock<Option<Arc<dyn ReadCopies>>>,
    pub(super) nearness: Nearness,
}

fn get<T: Clone>(cell: &RwLock<Option<T>>) -> Option<T> {
    cell.read().unwrap_or_else(PoisonError::into_inner).clone()
}

/// A read addressed to a replica.
pub(super) struct CopyQuestion<'a> {
    partition: PartitionId,
    key: Bytes,
    operation: &'a str,
    payload: Bytes,
    form: Form,
    deadline: Time,
}

impl<'a> CopyQuestion<'a> {
    /// Builds the query for a plain client's request.
    fn of(partition: PartitionId, request: &'a Request, deadline: Time) -> Self {
        let Request { operation, key, payload, form, .. } = request;
        Self { partition, key: key.clone(), operation, payload: payload.clone(), form: *form, deadline }
    }
}

impl<'a> Call<'a> {
    pub(super) fn asked(&self) -> CopyQuestion<'a> {
        let Self { partition, operation, deadline, .. } = *self;
        CopyQuestion {
            partition,
            key: self.key.clone(),
            operation,
            payload: self.payload.clone(),
            form: Form::Native,
            deadline,
        }
    }
}

/// A reply, with its staleness bound if it came from a replica.
type Answered = (Reply, Option<Duration>);

impl Router {
    /// Sets the lookup used to find replicas.
    pub(crate) fn set_holders(&self, holders: Holders) {
        *self.copies.holders.write().unwrap_or_else(PoisonError::into_inner) = Some(holders);
    }

    /// Sets this process's own replicas, if it is a node.
    pub(crate) fn set_copies_here(&self, copies: Option<Arc<dyn ReadCopies>>) {
        *self.copies.here.write().unwrap_or_else(PoisonError::into_inner) = copies;
    }

    /// Executes a read on whichever node the read preference `from` allows.
    pub(crate) async fn read(
        &self,
        (key, operation, payload): (Bytes, &str, Bytes),
        from: ReadFrom,
        timeout: Duration,
    ) -> Result<Answered, CallError> {
        let mut call = self.begin_with((key, operation, payload), How { timeout, resend: Resend::Read });
        let first = match from {
            ReadFrom::Nearest => {
                let asked = call.asked();
                Box::pin(self.ask_nearest(&asked)).await
            }
            ReadFrom::Any => {
                let asked = call.asked();
                Box::pin(self.ask_any(&asked)).await
            }
            ReadFrom::Owner | ReadFrom::Available => None,
        };
        if let Some((reply, age)) = first {
            return Ok((reply, Some(age)));
        }
        call.copies_may_answer = from != ReadFrom::Owner;
        let reply = self.finish(&mut call, None).await?;
        Ok((reply, call.age))
    }

    /// Serves a plain client's read from a replica, if one responds.
    pub(crate) async fn read_copies(
        &self,
        partition: PartitionId,
        request: &Request,
        deadline: Time,
    ) -> Option<(Reply, Duration)> {
        self.ask_copies(&CopyQuestion::of(partition, request, deadline)).await
    }

    /// Fallback for an unresponsive owner: tries the local replica, then remote ones.
    pub(super) async fn ask_copies(&self, asked: &CopyQuestion<'_>) -> Option<(Reply, Duration)> {
        let holders = self.holders(asked);
        if let Some(answered) = self.copy_here(&holders, asked) {
            return Some(answered);
        }
        let owner = self.table().route(asked.partition).map(|route| route.owner);
        for holder in holders.iter().filter(|holder| Some(*holder) != owner.as_ref()).take(COPIES_ASKED) {
            if let Some(answered) = self.ask_copy(holder, asked).await {
                return Some(answered);
            }
        }
        None
    }

    /// Serves a plain client's read from the local replica, if there is one and this node is not the owner.
    pub(crate) fn read_here(
        &self,
        partition: PartitionId,
        request: &Request,
        deadline: Time,
    ) -> Option<(Reply, Duration)> {
        let asked = CopyQuestion::of(partition, request, deadline);
        if self.serves(partition) { None } else { self.copy_here(&self.holders(&asked), &asked) }
    }

    /// Reads from the nearest replica. `None` if that is the owner or the read fails.
    async fn ask_nearest(&self, asked: &CopyQuestion<'_>) -> Option<(Reply, Duration)> {
        if self.serves(asked.partition) {
            return None;
        }
        let holders = self.holders(asked);
        if let Some(answered) = self.copy_here(&holders, asked) {
            return Some(answered);
        }
        let holders = self.least_loaded(holders, LOAD_STEPS);
        let nearest = self.copies.nearness.nearest(&holders, self.now())?;
        let owner = self.table().route(asked.partition).map(|route| route.owner);
        if owner.as_ref() == Some(nearest) { None } else { self.ask_copy(nearest, asked).await }
    }

    /// Reads from a random lightly loaded replica. `None` if the owner is chosen or the read fails.
    async fn ask_any(&self, asked: &CopyQuestion<'_>) -> Option<(Reply, Duration)> {
        let holders = self.least_loaded(self.holders(asked), LOAD_STEPS_ALIKE);
        let number = usize::try_from(self.chance().number() >> 1).unwrap_or_default();
        let chosen = holders.get(number.checked_rem(holders.len())?)?;
        let owner = self.table().route(asked.partition).map(|route| route.owner);
        if owner.as_ref() == Some(chosen) {
            return None;
        }
        match self.copy_here(std::slice::from_ref(chosen), asked) {
            Some(answered) => Some(answered),
            None => self.ask_copy(chosen, asked).await,
        }
    }

    /// The partition's in-sync set, least loaded first.
    fn holders(&self, asked: &CopyQuestion<'_>) -> Vec<NodeId> {
        let mut holders = get(&self.copies.holders).map(|holders| holders(asked.partition)).unwrap_or_default();
        let now = self.now();
        holders.sort_by_cached_key(|holder| self.health().load_step(&holder.node, now));
        holders
    }

    /// Keeps the nodes within `steps` of the least loaded, which must come first. Degraded nodes remain only if all are
    /// degraded.
    fn least_loaded(&self, mut holders: Vec<NodeId>, steps: u8) -> Vec<NodeId> {
        let now = self.now();
        let step = |holder: &NodeId| self.health().load_step(&holder.node, now);
        let least = holders.first().map_or(0, step);
        holders.retain(|holder| step(holder) <= least.saturating_add(steps));
        holders
    }

    /// Reads from the local replica only if this node is in `among`: a replica that has left the in-sync set may be
    /// arbitrarily stale.
    fn copy_here(&self, among: &[NodeId], asked: &CopyQuestion<'_>) -> Option<(Reply, Duration)> {
        let here = get(&self.copies.here).filter(|here| among.contains(here.me()))?;
        let request = Request {
            operation: asked.operation.to_owned(),
            key: asked.key.clone(),
            payload: asked.payload.clone(),
            form: asked.form,
            remaining: asked.deadline.since(self.now()),
            once: None,
        };
        let CopyAnswer { payload, age } = here.read(asked.partition, &request).ok()?;
        let node = here.me().node.clone();
        Some((Reply { partition: asked.partition, node, epoch: Epoch::ZERO, payload }, age))
    }

    async fn ask_copy(&self, holder: &NodeId, asked: &CopyQuestion<'_>) -> Option<(Reply, Duration)> {
        let left = asked.deadline.since(self.now()).min(COPY_TIMEOUT);
        let head = CallHead {
            partition: asked.partition,
            epoch: Epoch::ZERO,
            hops: 0,
            plain: asked.form == Form::Plain,
            remaining_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            operation: [OF_COPY, asked.operation].concat(),
            key: asked.key.to_vec(),
            trace: carried(),
            once: None,
        };
        let message = seal(&head, &asked.payload).ok()?;
        let subject = Intent::Call.at(&subject::node(self.table().ring(), holder));
        let began = self.now();
        let answer = self.bus().request(&subject, Vec::new(), message, left).await.ok()?;
        self.copies.nearness.answered(holder, began, self.now());
        let Try::Done(Ok(reply)) = read_reply(asked.partition, &answer) else { return None };
        let CopyAnswer { payload, age } = CopyAnswer::open(&reply.payload)?;
        Some((Reply { payload, ..reply }, age))
    }
}
