//! The `Writer` trait, which an application implements to persist cache writes in its database.

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::cache::model::content_type::ContentType;
use crate::service::BoxError;
use crate::types::{Epoch, PartitionId, Version};

/// A fencing token for a partition's writes. A higher epoch belongs to a later owner. See [`Writer`] for an example.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteFence {
    /// The ring's unique ID, which distinguishes it from other rings with the same name.
    pub ring: Uuid,
    /// The partition being written.
    pub partition: PartitionId,
    /// The owner's epoch.
    pub epoch: Epoch,
}

/// A pending write or delete to apply to the database. See [`Writer`] for an example.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The key in the cache.
    pub key: Bytes,
    /// Value and content type; `None` for a delete.
    pub entry: Option<(Bytes, ContentType)>,
    /// The write's version. Writes are delivered in version order: a write that other keys have overtaken, after
    /// [`WriteError::NotYet`] or [`WriteError::Busy`], is delivered with a new version.
    pub version: Version,
}

impl Written {
    /// Deserialises the value from JSON. Returns `None` for a delete.
    ///
    /// # Errors
    /// Fails if the value is not valid JSON for `V`, which usually warrants [`WriteError::Refused`].
    pub fn json<V: DeserializeOwned>(&self) -> Result<Option<V>, serde_json::Error> {
        self.entry.as_ref().map(|(value, _)| serde_json::from_slice(value)).transpose()
    }
}

/// Why a [`Writer`] wrote nothing. See that trait for an example.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// This node's ownership is over: a later owner has begun writing, so the database no longer accepts this fence.
    #[error("another node has taken over this partition")]
    Over,
    /// The database holds another ring's data.
    #[error("{0}")]
    Foreign(String),
    /// The database permanently rejects one write. Nothing in the batch was written.
    #[error("write {number} was rejected: {reason}")]
    Refused {
        /// Zero-based index of the write in the batch.
        number: usize,
        /// The database's error message.
        reason: String,
    },
    /// One write depends on data that the database lacks but may still receive, such as the target of a foreign key.
    /// Nothing in the batch was written. Other keys go ahead, and this write is retried for 30 s plus the longest
    /// write-behind delay, and then for as long as any write that the ring has executed by that time is advancing or
    /// blocked. After that, this counts as `Refused`. If no store is write-behind, the write is retried for less than a
    /// second.
    #[error("write {number} must be retried later: {reason}")]
    NotYet {
        /// Zero-based index of the write in the batch.
        number: usize,
        /// The database's error message.
        reason: String,
    },
    /// A possibly transient failure. The batch is retried.
    #[error("{0}")]
    Failed(BoxError),
    /// One write's row is locked, or its statement timed out. Nothing in the batch was written. Other keys go ahead,
    /// and this write is retried until the database accepts or rejects it.
    #[error("write {number} is blocked: {reason}")]
    Busy {
        /// Zero-based index of the write in the batch.
        number: usize,
        /// The database's error message.
        reason: String,
    },
}

/// Writes entries to where a [`Loader`](crate::cache::Loader) finds them. A call that panics counts as
/// [`WriteError::Failed`].
///
/// The database must store, for each partition, the latest [`WriteFence`] and the version of the last write.
/// `examples/write_behind.rs` is a complete program.
///
/// ```no_run
/// # use nats_ring::cache::{Version, WriteError, WriteFence, Writer, Written};
/// # struct Shop;
/// # struct Transaction;
/// # impl Shop {
/// #     async fn raise_fence(&self, _: WriteFence) -> Result<Option<Version>, WriteError> { unimplemented!() }
/// #     async fn transaction_if_current(&self, _: WriteFence) -> Result<Option<Transaction>, WriteError> { Ok(None) }
/// # }
/// # impl Transaction {
/// #     fn set_price(&mut self, _: &[u8], _: Option<f64>) {}
/// #     fn set_progress(&mut self, _: Version) {}
/// #     async fn commit(self) -> Result<(), nats_ring::BoxError> { Ok(()) }
/// # }
/// #[nats_ring::async_trait]
/// impl Writer for Shop {
///     async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError> {
///         self.raise_fence(fence).await?.ok_or(WriteError::Over) // `None` if a later epoch is stored
///     }
///     async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
///         let mut transaction = self.transaction_if_current(fence).await?.ok_or(WriteError::Over)?;
///         for (number, write) in writes.iter().enumerate() {
///             let price = write.json().map_err(|error| WriteError::Refused { number, reason: error.to_string() })?;
///             transaction.set_price(&write.key, price); // `None` deletes
///             transaction.set_progress(write.version);
///         }
///         transaction.commit().await.map_err(WriteError::Failed)
///     }
/// }
/// ```
#[async_trait]
pub trait Writer: Send + Sync + 'static {
    /// Begins an owner's writes, fencing all earlier owners. Returns the version up to which this partition has been
    /// written, by any owner.
    async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError>;

    /// Atomically applies `writes` and records the last one's version as the partition's progress. Must fail if a later
    /// owner has begun. A key occurs at most once in `writes`.
    async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError>;

    /// Like [`Self::write`], which it calls by default, for a write-behind store. These writes are acknowledged,
    /// and partitions are flushed in any order. So if another pending write could resolve a conflict, as by releasing a
    /// unique value, return [`WriteError::NotYet`] instead of [`WriteError::Refused`].
    async fn write_acknowledged(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        self.write(fence, writes).await
    }

    /// Records a write that the database rejected and that the cache therefore drops. Does nothing by default.
    async fn keep_refused(&self, fence: WriteFence, rejected: &Written, reason: &str) -> Result<(), WriteError> {
        let _ = (fence, rejected, reason);
        Ok(())
    }
}
