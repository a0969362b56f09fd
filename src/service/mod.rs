//! The interface between the ring and a service: ownership hooks, request handling and grants. Start at [`Service`].

mod builtin;
mod change_log;
mod error;
pub(crate) mod error_facts;
mod grant;
mod headers;
mod journal_buffer;
mod memory_hooks;

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub use builtin::BuiltinHooks;
pub(crate) use builtin::{ExecutedNow, UpcomingKey};
pub(crate) use builtin::{FastPathHooks, MembershipHooks};
pub(crate) use builtin::{JobHooks, KeyQueueHooks, PersistenceHooks, PlainHeaders, ReplicaReadHooks, StoredStateHooks};
pub use change_log::{ChangeLog, NotCommitted, ReplicationState};
pub use error::ServiceError;
pub(crate) use error::{NOT_ENOUGH_REPLICAS, REQUEST_ID_REUSED, UNKNOWN};
pub use grant::Grant;
pub(crate) use grant::{Gate, Validity};
pub(crate) use headers::{CallerHeaders, ResponseHead};
pub use journal_buffer::JournalBuffer;
pub(crate) use memory_hooks::{AppliedRefill, MemoryHooks, MemoryUsage, Refill, RefillPosition, RefillStep, Shortage};

use crate::health::Vitals;
#[doc(inline)]
pub use crate::replica::ReplicatedChange;

/// Exported as `internals::service`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::service::builtin::{ExecutedNow, UpcomingKey};
    pub use crate::service::builtin::{FastPathHooks, MembershipHooks};
    pub use crate::service::error::NOT_ENOUGH_REPLICAS;
    pub use crate::service::grant::{Gate, Validity};
}
use crate::types::{Consistency, DedupInfo, ErrorCode, PartitionId};

/// Any error of a service.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Why a partition is released.
///
/// # Examples
/// ```no_run
/// # use nats_ring::{BoxError, Grant, Release};
/// # struct Buffers;
/// # impl Buffers {
/// # async fn flush(&self, _: &[Grant]) -> Result<(), BoxError> { Ok(()) }
/// // In `impl Service`:
/// async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
///     match reason {
///         Release::Handoff => self.flush(grants).await,
///         Release::Lost => Ok(()), // another node may already be writing
///     }
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// A planned handoff. This node is still the owner and requests are parked, so flush pending work now.
    Handoff,
    /// Ownership was lost, and another node may already have it. The service must not write.
    Lost,
}

/// The encoding of a request and its response.
///
/// # Examples
/// ```
/// use nats_ring::{Bytes, Form, Request};
///
/// fn encode_count(request: &Request, count: u64) -> Bytes {
///     match request.form {
///         Form::Plain => count.to_string().into(),
///         Form::Native => count.to_le_bytes().to_vec().into(),
///     }
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// From a plain NATS client: human-readable text. The cache uses JSON.
    Plain,
    /// From this library: the service's own encoding.
    Native,
}

/// A request for one key of a partition that this node owns.
///
/// # Examples
/// ```
/// use nats_ring::{Bytes, Request, ServiceError, json};
///
/// fn execute(request: &Request) -> Result<Bytes, ServiceError> {
///     match request.operation.as_str() {
///         "sum" => json(&request.json::<Vec<f64>>()?.iter().sum::<f64>()),
///         "echo" => Ok(request.payload.clone()),
///         unknown => Err(ServiceError::unknown_operation(unknown, &["sum", "echo"])),
///     }
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Request {
    /// The operation name. A plain client gives it in the subject.
    pub operation: String,
    /// The raw key.
    pub key: Bytes,
    /// The request body, encoded as `form` says.
    pub payload: Bytes,
    /// The encoding of the payload and the response.
    pub form: Form,
    /// Estimated time until the caller's deadline.
    pub remaining: Duration,
    /// Deduplication data, with the request ID, if the request may be delivered more than once. A service that
    /// deduplicates replays its first response.
    pub once: Option<DedupInfo>,
}

impl Request {
    /// Parses the payload as JSON.
    ///
    /// # Errors
    /// `bad_request`, with the position of the error, if the payload does not match `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, ServiceError> {
        serde_json::from_slice(&self.payload)
            .map_err(|error| ServiceError::bad_request(format!("{}: {error}", self.operation)))
    }
}

/// Serialises a payload or response as JSON.
///
/// # Errors
/// `internal` if the value cannot be serialised, for example a map with non-string keys or a failing `Serialize`
/// implementation.
///
/// # Examples
/// ```
/// # fn main() -> Result<(), nats_ring::BoxError> {
/// let response = nats_ring::json(&["a", "b"])?;
/// assert_eq!(response, r#"["a","b"]"#);
/// # Ok(()) }
/// ```
pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Bytes, ServiceError> {
    serde_json::to_vec(value).map(Bytes::from).map_err(ServiceError::internal)
}

/// A service's memory limit and eviction count on one node, as reported by [`Service::memory`].
///
/// # Examples
/// ```
/// use nats_ring::service::Memory;
///
/// # struct Sessions { limit_bytes: u64, evictions: u64 }
/// # impl Sessions {
/// // In `impl Service`:
/// fn memory(&self) -> Option<Memory> {
///     Some(Memory { bound_bytes: self.limit_bytes, evicted: self.evictions })
/// }
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    /// The limit for all data that the service holds.
    pub bound_bytes: u64,
    /// Number of unexpired entries evicted since the process started.
    pub evicted: u64,
}

/// A dependency that a request waits for, before or after execution. An error fails the request. See
/// [`Service::prepare`] and [`Service::perform`].
pub type Preparation = BoxFuture<'static, Result<(), ServiceError>>;

/// An in-flight read through the near cache. Resolves to the response and, if that may be stale, a bound on its
/// staleness.
pub(crate) type ReadThrough = BoxFuture<'static, Result<(Bytes, Option<Duration>), ServiceError>>;

/// A partition's state as a stream of chunks, each of which fits in one message.
///
/// # Examples
/// ```
/// use nats_ring::{Bytes, Chunks};
///
/// /// Splits encoded state, as `Service::snapshot` must. `Service::restore` receives the chunks in order.
/// fn split(state: &[u8], max_bytes: usize) -> Chunks {
///     let chunks: Vec<_> = state.chunks(max_bytes).map(|chunk| Ok(Bytes::copy_from_slice(chunk))).collect();
///     Box::pin(futures::stream::iter(chunks))
/// }
/// ```
pub type Chunks = BoxStream<'static, Result<Bytes, BoxError>>;

/// A replica's state as chunks. See [`Service::copy_chunks`].
pub type CopyChunks = Box<dyn Iterator<Item = Result<Bytes, BoxError>> + Send>;

/// A service that shards its work by key.
///
/// # Methods
/// Only `handle` is required. Most services need no more than these ten:
///
/// | Purpose | Method | |
/// |---|---|---|
/// | Requests | [`handle`](Self::handle) | Executes a request for a key that this node owns |
/// | | [`operations`](Self::operations) | Names the operations for plain NATS clients |
/// | | [`plain_key`](Self::plain_key) | Finds the key in such a client's request |
/// | | [`only_reads`](Self::only_reads) | Marks the operations that are safe to retry |
/// | | [`calls_per_key`](Self::calls_per_key) | Limits the concurrent requests for one key |
/// | Ownership | [`on_own`](Self::on_own) | Runs when this node acquires partitions |
/// | | [`on_release`](Self::on_release) | Runs when it hands off or loses partitions |
/// | State | [`snapshot`](Self::snapshot) | Exports a partition's state during a handoff |
/// | | [`restore`](Self::restore) | Imports that state on the new owner |
/// | | [`discard`](Self::discard) | Drops the state on the old owner |
///
/// Keep a partition's state through `on_release`, and through the `snapshot` that follows it. If the handoff is
/// abandoned, or the new owner fails to start the partition, `on_own` is called here again at a higher epoch, without
/// `restore`. Drop the state in [`discard`](Self::discard).
///
/// Without replication, a handoff calls `on_release` and then `snapshot` on the old owner, followed by `restore` and
/// then `on_own` on the new owner. For each partition, these four hooks never overlap and are called in epoch order.
/// A slow hook delays the handoff for up to `hook_limit`, which `restore` shares with `on_own`. At that limit
/// `snapshot` is cancelled, and any other hook makes the node give up its lease. A panic counts as an error.
///
/// ```
/// use nats_ring::{Bytes, Grant, Request, Service, ServiceError, async_trait};
///
/// struct Greeter;
///
/// #[async_trait]
/// impl Service for Greeter {
///     async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
///         let name: String = request.json()?;
///         nats_ring::json(&format!("hello {name}, from the owner of partition {}", grant.partition))
///     }
/// }
/// ```
///
/// `examples/counter.rs` shows state that follows its partition from node to node.
///
/// # Other methods
/// The remaining methods have defaults that suit most services.
///
/// - To have the ring replicate your state, start at [`replicates`](Self::replicates). In the names of its methods,
///   `copy` means a replica.
/// - The methods from [`prepare`](Self::prepare) on are for special needs: waiting for a database, reading headers,
///   sharing a memory limit with the ring, and reporting statistics.
#[async_trait]
pub trait Service: Send + Sync + 'static {
    // Requests.

    /// Executes one request. Calls may run concurrently.
    ///
    /// The grant was current when the call began, with one exception: a replicated service is also called while its
    /// node is suspended. The response is then withheld until all in-sync replicas confirm that the node was still the
    /// owner.
    ///
    /// # Errors
    /// The error is returned to the caller.
    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError>;

    /// The operations available to plain NATS clients, on `<ring>.<operation>` and `<ring>.key.<operation>.<key>`.
    /// Empty by default. A name that starts with `$` is ignored: such an operation is only for native callers.
    ///
    /// The list may differ between members, and change while the node runs. Any node routes an operation that some
    /// member lists, and an owner that lacks it responds with `unavailable`. Called often, and must not block.
    fn operations(&self) -> Vec<&'static str> {
        Vec::new()
    }

    /// Extracts the key from a plain client's request. By default, reads the `key` field of a JSON object.
    ///
    /// # Errors
    /// [`ServiceError`] if the key is missing or the request is malformed. The request is rejected before routing.
    fn plain_key(&self, operation: &str, payload: &[u8]) -> Result<Bytes, ServiceError> {
        #[derive(serde::Deserialize)]
        struct KeyedPayload {
            key: String,
        }

        let keyed: KeyedPayload = serde_json::from_slice(payload).map_err(|error| {
            ServiceError::new(
                ErrorCode::BadRequest,
                format!("{operation}: expected JSON with a field \"key\": {error}"),
            )
        })?;

        Ok(Bytes::from(keyed.key))
    }

    /// Whether the operation is read-only, and therefore safe to retry if no response arrives. Defaults to false.
    fn only_reads(&self, operation: &str) -> bool {
        let _ = operation;
        false
    }

    /// The maximum number of requests for one key that execute at once. The default, `None`, sets no limit. It is
    /// read when the node joins.
    ///
    /// Further requests for that key wait in the order of their arrival. They do not count as running: if the partition
    /// moves, they continue on the new owner. A request stops counting when [`Service::perform`] returns.
    ///
    /// A request fails as `overloaded` if its key's queue is full, and as `unavailable` if it is still waiting shortly
    /// before its deadline. One that waits for [`Service::prepare`] rejoins the queue at its end.
    fn calls_per_key(&self) -> Option<NonZeroUsize> {
        None
    }

    // Ownership.

    /// Called when this node has acquired the partitions, before it serves them. Must be idempotent. Does nothing by
    /// default.
    ///
    /// # Errors
    /// An error makes the node release the partitions. After a handoff, the previous owner resumes with the state that
    /// it handed off, so changes that `on_own` made to that state are lost.
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        let _ = grants;
        Ok(())
    }

    /// Called when this node gives up the partitions. On `Release::Handoff` it is still the owner and should flush now.
    /// On `Release::Lost` it must not write. To pass state to the next owner, implement [`Service::snapshot`]. Does
    /// nothing by default.
    ///
    /// # Errors
    /// An error during a handoff is reported, and the handoff continues.
    async fn on_release(&self, grants: &[Grant], reason: Release) -> Result<(), BoxError> {
        let _ = (grants, reason);
        Ok(())
    }

    // State that moves with its partition.

    /// Exports a partition's state for a handoff, in chunks of at most `max_bytes`. Called after `on_release(Handoff)`.
    /// Returns no chunks by default.
    ///
    /// During a rolling upgrade, the receiver may run an older or newer program. Start with a format version, so that
    /// it can reject state that it would misread.
    ///
    /// # Errors
    /// An error, or waiting `hook_limit` for this call or for a chunk, abandons the handoff. It is retried later.
    async fn snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        let _ = (grant, max_bytes);
        Ok(Box::pin(futures::stream::empty()))
    }

    /// Imports the state of a handed-off partition, replacing any existing state. Called before `on_own` for the same
    /// grant. `waited` is the time since the last chunk was read from the old owner's [`Service::snapshot`], excluding
    /// one message's transit time.
    ///
    /// # Errors
    /// An error makes the node release the partition, and the previous owner resumes with its state.
    async fn restore(&self, grant: &Grant, chunks: Vec<Bytes>, waited: Duration) -> Result<(), BoxError> {
        let _ = (grant, chunks, waited);
        Ok(())
    }

    /// Called when the partition's state can be dropped: the new owner has started it, or it was lost. A replicated
    /// service gets [`Service::clear`] instead, except when the node's incarnation ends: this method is then called for
    /// many partitions concurrently.
    async fn discard(&self, partition: PartitionId) {
        let _ = partition;
    }

    // Only for a replicated service.

    /// Whether the ring replicates this service's partitions. Defaults to false. If true, every change must be appended
    /// to [`Grant::log`]. Handoffs then need no pause to transfer state, and a replica can take over with a failed
    /// owner's data.
    ///
    /// A replicated service must keep its state in `on_release`, even for `Release::Lost`, so that a node that returns
    /// soon can resume from it. The ring manages the state through these calls, one at a time per partition:
    ///
    /// - [`Service::clear`] drops the state, or starts an empty replica.
    /// - [`Service::copy_chunk`] and [`Service::copy_changes`] fill a replica and keep it up to date.
    /// - [`Service::follow`] turns a former owner's state into a replica, also after `on_release(Lost)`.
    /// - `on_own` makes the current state authoritative.
    ///
    /// [`Service::copy_snapshot`] is the source of a full sync. [`Service::read_copy`] lets replicas serve reads, and
    /// [`Service::copy_chunks`] lets a node save them in its data directory.
    fn replicates(&self) -> bool {
        false
    }

    /// Drops the partition's state, because it no longer belongs on this node or is starting empty, as a replica or for
    /// its first owner. Must return quickly and take effect before returning, so that later writes are kept.
    fn clear(&self, partition: PartitionId) {
        let _ = partition;
    }

    /// Called when this node stops owning the partition but keeps its state as a replica. The replica then either
    /// follows the new owner, or becomes authoritative again at this node's next `on_own`.
    ///
    /// Without replication, it is called only before an `on_own` that resumes with the state kept from a handoff.
    fn follow(&self, partition: PartitionId) {
        let _ = partition;
    }

    /// Exports a partition's state for a full sync, while writes continue. The chunks are passed to
    /// [`Service::copy_chunk`] in order. Calls [`Service::snapshot`] by default.
    async fn copy_snapshot(&self, grant: &Grant, max_bytes: usize) -> Result<Chunks, BoxError> {
        self.snapshot(grant, max_bytes).await
    }

    /// Applies one chunk of the owner's [`Service::copy_snapshot`], created `age` ago. Must keep stored data that is
    /// newer than the chunk.
    ///
    /// # Errors
    /// An error discards the replica and restarts its sync.
    fn copy_chunk(&self, partition: PartitionId, chunk: Bytes, age: Duration) -> Result<(), BoxError> {
        let _ = (partition, chunk, age);
        Ok(())
    }

    /// Applies the owner's changes to a replica, in order. Must skip a change that is older than the stored data, and
    /// return quickly, because the changes are acknowledged only afterwards.
    ///
    /// # Errors
    /// An error discards the replica and restarts its sync.
    fn copy_changes(&self, partition: PartitionId, changes: &[ReplicatedChange]) -> Result<(), BoxError> {
        let _ = (partition, changes);
        Ok(())
    }

    /// Serves a read-only request from the local replica, for example while the owner is not responding. The result may
    /// lack the owner's latest writes. `default_level` is the consistency level for requests that specify none; a
    /// replica may respond only at `eventual`.
    ///
    /// # Errors
    /// Fails if a replica cannot serve the request. The default always fails.
    fn read_copy(
        &self,
        partition: PartitionId,
        request: &Request,
        default_level: Consistency,
    ) -> Result<Bytes, ServiceError> {
        let _ = (partition, request, default_level);
        Err(ServiceError::new(ErrorCode::Unavailable, "only the partition's owner can serve this request"))
    }

    /// Exports a local replica for persistence across a restart, in chunks of about `chunk_bytes` that
    /// [`Service::copy_chunk`] accepts. The iterator is consumed on a separate thread: at shutdown, once the replica
    /// receives no more writes, and for a periodic checkpoint, while writes continue. Empty chunks are not saved.
    /// The default, `None`, means that persistence is unsupported.
    fn copy_chunks(&self, partition: PartitionId, chunk_bytes: usize) -> Option<CopyChunks> {
        let _ = (partition, chunk_bytes);
        None
    }

    // Only for special needs.

    /// Returns a dependency that must complete before the request executes, such as a database load. Called for every
    /// request, and again after each dependency completes, until it returns `None`, which is the default. A failed
    /// dependency fails the request.
    ///
    /// A waiting request does not count as running. Its partition may move, and the request then continues on the new
    /// owner.
    fn prepare(&self, grant: &Grant, request: &Request) -> Option<Preparation> {
        let _ = (grant, request);
        None
    }

    /// Like [`Service::handle`], which it calls by default, but may also return a dependency that the response must
    /// wait for, such as a database write. During that wait the request does not count as running, and its partition
    /// may move.
    async fn perform(&self, grant: &Grant, request: Request) -> (Result<Bytes, ServiceError>, Option<Preparation>) {
        (self.handle(grant, request).await, None)
    }

    /// Validates the headers of a plain client's request that has its key in the payload. The headers are not
    /// forwarded. Accepts all headers by default.
    ///
    /// # Errors
    /// [`ServiceError`] if a header must not be ignored. The request is rejected before routing.
    fn check_headers(&self, operation: &str, payload: &[u8], headers: &[(String, String)]) -> Result<(), ServiceError> {
        let _ = (operation, payload, headers);
        Ok(())
    }

    /// Converts the payload and `headers` of a request on `<ring>.key.<operation>.<key>` to the payload that
    /// [`Service::handle`] would receive from `<ring>.<operation>`. Returns the payload unchanged by default. The key
    /// is in [`Request::key`] in both cases.
    ///
    /// # Errors
    /// [`ServiceError`] if the request is malformed. The request is rejected before routing.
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

    /// Whether a drain waits for a withdrawn node to rejoin, if no other can take over. The node keeps serving, and
    /// ends with `DrainIncomplete` at the drain timeout. With the default, false, it leaves and its state is lost.
    fn waits_for_successor(&self) -> bool {
        false
    }

    /// The approximate size of the partition's [`Service::snapshot`], used to report the progress of a full sync. The
    /// default, `None`, means unknown.
    fn held_bytes(&self, partition: PartitionId) -> Option<u64> {
        let _ = partition;
        None
    }

    /// The memory limit for all partitions on this node, and the eviction count. The default, `None`, means no limit.
    fn memory(&self) -> Option<Memory> {
        None
    }

    /// Reports that the ring holds `retained_bytes` of replication backlog: writes that replicas or offline nodes still
    /// lack. A service with a memory limit makes room for the backlog and returns its allowed size, so that both
    /// together stay within the limit. Must not block. With the default, `None`, the ring's own limits apply.
    fn share_memory(&self, retained_bytes: u64) -> Option<u64> {
        let _ = retained_bytes;
        None
    }

    /// Reports the part of the ring's memory that it cannot give up, because running replicas need it. This can exceed
    /// the size that [`Service::share_memory`] allows. Must not block. Ignored by default.
    fn require_memory(&self, required_bytes: u64) {
        let _ = required_bytes;
    }

    /// Statistics for alerts and the journal. Polled once a second, and must not block. Empty by default.
    fn vitals(&self) -> Vitals {
        Vitals::default()
    }

    /// Gives the service the buffer to which it can add journal entries. Called once at startup, if the node keeps a
    /// journal.
    fn note_in(&self, journal: Arc<JournalBuffer>) {
        let _ = journal;
    }

    /// The hooks of a service that is part of this crate. A service that wraps one of those forwards this method.
    fn builtin_hooks(&self) -> BuiltinHooks<'_> {
        BuiltinHooks::default()
    }
}
