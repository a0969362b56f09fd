//! The `Writer` trait, which an application implements to persist cache writes in its database.

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::cache::model::content_type::ContentType;
use crate::service::BoxError;
use crate::types::{Epoch, PartitionId, Version};

/// A fencing token for a partition's writes. A higher epoch belongs to a later owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteFence {
    /// The ring's unique ID, which distinguishes it from other rings with the same name.
    pub ring: Uuid,
    /// The partition being written.
    pub partition: PartitionId,
    /// The owner's epoch.
    pub epoch: Epoch,
}

/// A write or delete to apply to the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The key in the cache.
    pub key: Bytes,
    /// Value and content type; `None` for a delete.
    pub entry: Option<(Bytes, ContentType)>,
    /// The write's version. Writes are delivered in version order.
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

/// Why something was not written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// A later owner has begun writing, so this one is fenced.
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
    /// One write depends on data that the database lacks but may still receive. Nothing in the batch was written.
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
}

/// Writes entries to where a [`Loader`](crate::cache::Loader) finds them. A call that panics counts as
/// [`WriteError::Failed`].
#[async_trait]
pub trait Writer: Send + Sync + 'static {
    /// Begins an owner's writes, fencing all earlier owners. Returns the version up to which this partition has been
    /// written, by any owner.
    async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError>;

    /// Atomically applies `writes` and records the last one's version as the partition's progress. Must fail if a later
    /// owner has begun.
    async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError>;

    /// Records a write that the database rejected and that the cache therefore drops. Does nothing by default.
    async fn keep_refused(&self, fence: WriteFence, rejected: &Written, reason: &str) -> Result<(), WriteError> {
        let _ = (fence, rejected, reason);
        Ok(())
    }
}
