//! What a service implements to run on the ring: hooks as ownership moves, requests for keys it owns, and the grant
//! that says for how long.

mod changes;
mod error;
mod grant;
mod notes;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use changes::{ChangeLog, Copies, NotCommitted};
pub use error::{NOT_ENOUGH_REPLICAS, REQUEST_ID_REUSED, ServiceError, UNKNOWN};
pub use grant::{Gate, Grant, Validity};
pub use notes::Notes;

use crate::health::Vitals;
use crate::replica::Change;
use crate::types::{Consistency, ErrorCode, Once, PartitionId};

/// Any error of a service.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a partition is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// Planned: still the owner, requests are parked, flush now.
    Handoff,
    /// Lost: no longer the owner, another node may already be; must not write.
    Lost,
}

/// In which form a request came, and its answer goes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// From a plain NATS client: text that a person or any program can read, JSON for the cache.
    Plain,
    /// From this library: the service's own encoding.
    Native,
}

/// A request for one key of a partition that this node owns.
#[derive(Debug, Clone)]
pub struct Request {
    /// What to do: last token of the subject.
    pub operation: String,
    /// The key, raw.
    pub key: Bytes,
    /// The rest, in the given form.
    pub payload: Bytes,
    /// The form of the payload and of the answer.
    pub form: Form,
    /// How much time its caller still gives it, as far as is known here.
    pub remaining: Duration,
    /// Its name, where it may come more than once: a service that knows what it has executed answers that again.
    pub once: Option<Once>,
}

impl Request {
    /// The payload, where it is JSON.
    ///
    /// # Errors
    /// `bad_request`, saying where it is not what is expected.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ServiceError> {
        serde_json::from_slice(&self.payload)
            .map_err(|error| ServiceError::bad_request(format!("{}: {error}", self.operation)))
    }
}

/// A payload or an answer in JSON.
///
/// # Errors
/// `internal` where the value has no such form: a map whose keys are no text, or a `Serialize` of one's own that fails.
pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, ServiceError> {
    serde_json::to_vec(value).map(Bytes::from).map_err(ServiceError::internal)
}

/// The memory that a service has at a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// What all that is held may take.
    pub bound_bytes: u64,
    /// Live entries that had to make room, since the process started.
    pub evicted: u64,
}

/// What a request waits for, before it is executed or after. With an error it ends.
pub type Preparation = BoxFuture<'static, Result<(), ServiceError>>;

/// A read on its way, answered with how much older than the owner's answer it may be, where it may be older.
pub type ReadThrough = BoxFuture<'static, Result<(Bytes, Option<Duration>), ServiceError>>;

/// Chunks of a partition's state. Each fits one message.
pub type Chunks = BoxStream<'static, Result<Bytes, BoxError>>;

/// Chunks of a copy. See [`Service::copy_chunks`].
pub type CopyChunks = Box<dyn Iterator<Item = Result<Bytes, BoxError>> + Send>;

/// A service that shards its work by key.
///
/// Per partition the calls of `on_own`, `restore`, `snapshot` and `on_release` never overlap and come in epoch order.
/// Each has a deadline (`hook_limit`): one that hangs is reported, then the node gives up its lease.
#[async_trait]
pub trait Service: Send + Sync + 'static {
    /// Owned from now on, not yet served. Must be idempotent. An error gives the partitions back. Nothing, by default.
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        let _ = grants;
        Ok(())
    }

    /// Handoff: still owner, flush now. Lost: no longer owner, must not write. An error of a handoff is reported; the
    /// handoff goes on. Nothing, by default. What the next owner is to have of a planned move, [`Service::snapshot`] says.
    async fn on_release(&self, grants: &[Grant], why: Release) -> Result<(), BoxError> {
        let _ = (grants, why);
        Ok(())
    }

    /// What a request has to wait for before it can be executed, such as what is loaded from a database. While it waits it is not under way:
    /// its partition may move, and it goes on at the next owner. Asked again once that is done, until there is nothing to wait for; with an error
    /// it ends. Called for every request: nothing, by default.
    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        let _ = (grant, request);
        None
    }

    /// Executes one request. Calls overlap. The grant was current when the call began; or, of a service that replicates,
    /// its node is suspended and the answer is handed out once all copies have confirmed that it still owned.
    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError>;

    /// The same as [`Service::handle`], which it calls by default; with what its answer has to wait for, such as a database that is to have it.
    /// Meanwhile the request is not under way any more: its partition may move.
    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        (self.handle(grant, request).await, None)
    }

    /// The operations that plain NATS clients may ask for: `<ring>.<operation>`, or with the key in the subject,
    /// `<ring>.key.<operation>.<key>`. None by default.
    fn operations(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Whether the operation changes nothing, so that one without an answer can be asked for again. No, by default.
    fn only_reads(&self, operation: &str) -> bool {
        let _ = operation;
        false
    }

    /// The key of a plain client's request. By default the field `key` of a JSON object.
    ///
    /// # Errors
    /// [`ServiceError`] where there is none, or the request is malformed: refused before it is routed.
    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        #[derive(serde::Deserialize)]
        struct Keyed {
            key: String,
        }
        let keyed: Keyed = serde_json::from_slice(payload).map_err(|e| {
            ServiceError::new(ErrorCode::BadRequest, format!("{operation}: expected JSON with a field \"key\": {e}"))
        })?;
        Ok(Bytes::from(keyed.key))
    }

    /// Looks at the headers of a plain client's request whose key is in its payload. They go no further; by default any are fine.
    ///
    /// # Errors
    /// [`ServiceError`] where one must not be overlooked: refused before it is routed.
    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        let _ = (operation, payload, headers);
        Ok(())
    }

    /// The payload of a plain client's request whose key stands in the subject, `<ring>.key.<operation>.<key>`: what
    /// [`Service::handle`] is to get, in the form it gets from `<ring>.<operation>`. `headers` are the message's. By
    /// default what came, as it is: the key is in [`Request::key`] in either case.
    ///
    /// # Errors
    /// [`ServiceError`] where the request is malformed: refused before it is routed.
    fn keyed_payload(
        &self,
        operation: &str,
        key: &str,
        payload: Bytes,
        headers: &[(String, String)],
    ) -> Result<Bytes, ServiceError> {
        let _ = (operation, key, headers);
        Ok(payload)
    }

    /// The state to hand over with a partition, called after `on_release(Handoff)`; `max_bytes` is the most a chunk
    /// may have. Empty by default: the service has no state here. In a rolling upgrade the taking side may run an older
    /// or newer program: begin with a version, so that it can refuse what it would misread.
    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        let _ = (grant, max_bytes);
        Ok(Box::pin(futures::stream::empty()))
    }

    /// The state as a copy of it begins, while writes go on: chunks for [`Service::copy_chunk`], in their order. By default those of
    /// [`Service::snapshot`].
    async fn copy_snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.snapshot(grant, max_bytes).await
    }

    /// Takes the state handed over, before `on_own` of the same grant. Replaces what was there. `waited` is the time since
    /// the last chunk was asked of the giving side's [`Service::snapshot`], less one message's way.
    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        let _ = (grant, chunks, waited);
        Ok(())
    }

    /// Whether the ring keeps copies of its partitions on further nodes. Then every change goes through [`Grant::log`], a
    /// move needs no pause for its state, and what a lost owner held is with its successor. No, by default.
    ///
    /// Such a service keeps what it holds when it is told of a release, lost or not: what becomes of that, the three below say. It
    /// holds partitions as copies too, one call at a time for each: [`Service::clear`] begins a copy,
    /// [`Service::copy_chunk`] and [`Service::copy_changes`] fill and follow it. `on_own` finds what is held then to be right; `follow`
    /// says that an owner's turn is over and its state is a copy from now on: also after `on_release(Lost)`, which leaves it as it
    /// is, for a node that comes back soon goes on from there.
    fn replicates(&self) -> bool {
        false
    }

    /// Forget what is held for the partition: nothing of it belongs here any more, or it begins anew, empty, as a copy or for a first
    /// owner. Returns soon, and has forgotten by then: what comes next stays.
    fn clear(&self, partition: PartitionId) {
        let _ = partition;
    }

    /// An owner's turn is over, and what is held stays as a copy: of what another node owns from now on, or for this node's own next
    /// turn, whose `on_own` finds it to be right.
    fn follow(&self, partition: PartitionId) {
        let _ = partition;
    }

    /// Changes that the owner made, in their order. One that is older than what is there already is passed over. Returns
    /// soon; nothing is acknowledged before.
    ///
    /// # Errors
    /// The copy is useless then, and begins anew.
    fn copy_changes(&self, partition: PartitionId, changes: &[Change]) -> Result<(), BoxError> {
        let _ = (partition, changes);
        Ok(())
    }

    /// One chunk of the owner's [`Service::copy_snapshot`], `age` after it was made. Newer than that what is there stays.
    ///
    /// # Errors
    /// The copy is useless then, and begins anew.
    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        let _ = (partition, chunk, age);
        Ok(())
    }

    /// Answers a request that only reads from the copy held here, while the partition's owner does not answer: what is there may lack the
    /// owner's last writes. `usual` is the consistency where the request does not say it; only at *eventual* a copy may answer.
    ///
    /// # Errors
    /// Where a copy cannot answer this. By default none can.
    fn read_copy(&self, partition: PartitionId, request: &Request, usual: Consistency) -> Result<Bytes, ServiceError> {
        let _ = (partition, request, usual);
        Err(ServiceError::new(ErrorCode::Unavailable, "only the partition's owner can serve this request"))
    }

    /// A copy that is held here, in chunks as [`Service::copy_chunk`] takes them, each of about `chunk_bytes`: to be kept while the
    /// process is away. Read by a thread of its own, as nothing is written to the copy any more. `None`, by default: it cannot be.
    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        let _ = (partition, chunk_bytes);
        None
    }

    /// How much is held for the partition: about what [`Service::snapshot`] makes of it, so that whoever waits for a copy sees
    /// how far it is. `None`, by default: not known.
    fn held_bytes(&self, partition: PartitionId) -> Option<u64> {
        let _ = partition;
        None
    }

    /// What all partitions held here may take, and how often that was too little. `None`, by default: there is no bound.
    fn memory(&self) -> Option<Memory> {
        None
    }

    /// The ring itself keeps so many bytes beside what is held here: writes that copies still lack, and those that nodes which are away
    /// have missed. A service with a bound on its memory makes room for them, and answers how many there may be: both together stay
    /// within what was given. Returns at once. `None`, by default: the ring's own bounds hold.
    fn share_memory(&self, kept_bytes: u64) -> Option<u64> {
        let _ = kept_bytes;
        None
    }

    /// Figures for alerts and the journal; asked once a second, and returns at once. None by default.
    fn vitals(&self) -> Vitals {
        Vitals::default()
    }

    /// The node keeps a journal: what is noted there from now on goes into it. Called once, as the node starts.
    fn note_in(&self, notes: Arc<Notes>) {
        let _ = notes;
    }

    /// Ownership was lost or handed over, and everything about it is done: what is held for it can go. Where copies are kept,
    /// [`Service::clear`] says so instead, but as a node's incarnation ends: then this is called, for many partitions at the same time.
    async fn discard(&self, partition: PartitionId) {
        let _ = partition;
    }
}
