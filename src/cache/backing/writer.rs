//! What a program implements to have the cache's writes go to its database.

use async_trait::async_trait;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::cache::content_type::ContentType;
use crate::service::BoxError;
use crate::types::{Epoch, PartitionId, Version};

/// Whose turn it is to write for a partition: a later epoch is a later owner's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Turn {
    /// The ring's own number, by which it is known from any other that had or will have its name.
    pub ring: Uuid,
    /// For which keys.
    pub partition: PartitionId,
    /// Of the owner.
    pub epoch: Epoch,
}

/// A key as the database is to have it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The key in the cache.
    pub key: Bytes,
    /// Value and content type; `None`: it was deleted.
    pub entry: Option<(Bytes, ContentType)>,
    /// Of the write. They come in their order.
    pub version: Version,
}

impl Written {
    /// The value as a type of one's own; `None` where the key was deleted.
    ///
    /// # Errors
    /// Where it is not that type's JSON: mostly a reason for [`WriteError::Refused`].
    pub fn json<V: DeserializeOwned>(&self) -> Result<Option<V>, serde_json::Error> {
        self.entry.as_ref().map(|(value, _)| serde_json::from_slice(value)).transpose()
    }
}

/// Why something was not written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Another owner's turn has begun since.
    #[error("another node has taken over this partition")]
    Over,
    /// What is there is another ring's.
    #[error("{0}")]
    Foreign(String),
    /// The database will not have one of them, now or later; none of them was written.
    #[error("write {number} was rejected: {reason}")]
    Refused {
        /// Which one, from 0.
        number: usize,
        /// What the database says.
        reason: String,
    },
    /// The database will not have one of them before it has something else, which may be on its way; none of them was written.
    #[error("write {number} must be retried later: {reason}")]
    NotYet {
        /// Which one, from 0.
        number: usize,
        /// What the database says.
        reason: String,
    },
    /// Anything that may pass.
    #[error("{0}")]
    Failed(BoxError),
}

/// Writes entries to where a [`Loader`](super::Loader) finds them. A call that panics counts as [`WriteError::Failed`].
#[async_trait]
pub trait Writer: Send + Sync + 'static {
    /// An owner's turn begins. From now on no owner before it may write; answers up to which version everything was written for this partition,
    /// by whomever.
    async fn begin(&self, turn: Turn) -> Result<Version, WriteError>;

    /// Writes all of them or none, and with them that everything up to the last one's version is written; but only if no later turn has begun.
    async fn write(&self, turn: Turn, writes: &[Written]) -> Result<(), WriteError>;

    /// One was refused, and is in the cache no more. Kept nowhere, by default.
    async fn keep_refused(&self, turn: Turn, refused: &Written, reason: &str) -> Result<(), WriteError> {
        let _ = (turn, refused, reason);
        Ok(())
    }
}
