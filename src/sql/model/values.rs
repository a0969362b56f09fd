//! The data that the loader and the writer exchange with the drivers.

use super::statements;
use crate::cache::{ContentType, NewEntry, WriteError, WriteFence};
use crate::types::Version;

/// A write that the database rejected, from [`RowWriter::refused`](crate::sql::RowWriter::refused).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusedRow {
    /// The cache key, including its prefix.
    pub key: String,
    /// The value as text, without NUL bytes and with invalid UTF-8 replaced; `None` for a deletion.
    pub value: Option<String>,
    /// The database's error message.
    pub reason: String,
    /// The time of the rejection, in RFC 3339 format.
    pub at: String,
}

/// A row to write, or to delete if `value` is `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::sql) struct RowChange {
    pub(in crate::sql) key: String,
    pub(in crate::sql) value: Option<ColumnValue>,
}

/// A value read from a column, or one that has not yet been converted to its column's type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::sql) enum ColumnValue {
    Json(String),
    Text(String),
    Bytes(Vec<u8>),
}

impl ColumnValue {
    /// Converts the value to an entry. `content_type` overrides the type that the value implies, except that `null`
    /// stays JSON: as text or bytes, it could not be told from a value.
    pub(in crate::sql) fn into_entry(self, content_type: Option<&ContentType>) -> NewEntry {
        let is_null = matches!(&self, Self::Json(text) if text == "null");
        let content_type = content_type.filter(|content_type| !is_null || content_type.is_json());
        let (value, implied): (Vec<u8>, _) = match self {
            Self::Json(text) => (text.into(), ContentType::JSON),
            Self::Text(text) => (text.into(), ContentType::TEXT),
            Self::Bytes(bytes) => (bytes, ContentType::BINARY),
        };

        NewEntry { value: value.into(), content_type: content_type.cloned().unwrap_or(implied), ttl: None }
    }

    /// Converts the value for a text column. A JSON string is unquoted.
    pub(in crate::sql) fn into_text(self) -> Result<String, String> {
        match self {
            Self::Json(json) => Ok(serde_json::from_str::<String>(&json).unwrap_or(json)),
            Self::Text(text) => Ok(text),
            Self::Bytes(_) => Err("the column holds text, but the value is binary".to_owned()),
        }
    }

    /// Converts the value for a JSON column.
    pub(in crate::sql) fn into_json(self) -> Result<String, String> {
        match self {
            Self::Json(json) => Ok(json),
            Self::Text(text) => serde_json::to_string(&text).map_err(|error| error.to_string()),
            Self::Bytes(_) => Err("the column holds JSON, but the value is binary".to_owned()),
        }
    }

    #[cfg(any(feature = "postgres", feature = "cli"))]
    pub(in crate::sql) fn into_bytes(self) -> Vec<u8> {
        match self {
            Self::Json(text) | Self::Text(text) => text.into_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// An owner's fencing token, with the store and table to which it applies.
pub(in crate::sql) struct StoreFence<'a> {
    /// The name that identifies the backing store in `nats_ring_turns` and `nats_ring_refused`.
    pub(in crate::sql) store: &'a str,
    pub(in crate::sql) table: &'a str,
    /// The prefix of the cache keys.
    pub(in crate::sql) prefix: &'a str,
    pub(in crate::sql) fence: WriteFence,
    /// For a retry of a rejected write, the `key` and `version` columns of its record.
    pub(in crate::sql) retried: Option<[&'a str; 2]>,
}

impl StoreFence<'_> {
    /// The store, partition, ring and epoch: the first four parameters of `statements::RAISE_FENCE` and
    /// `statements::RECORD_WRITTEN_VERSION`.
    pub(in crate::sql) fn parameters(&self) -> [String; 4] {
        let WriteFence { ring, partition, epoch } = self.fence;
        [self.store.to_owned(), partition.to_string(), ring.to_string(), epoch.get().to_string()]
    }

    /// The statements that open a write transaction, with their parameters. Each must change a row, or the transaction
    /// ends with [`Self::fencing_error`].
    pub(in crate::sql) fn guards(&self, last_version: Version) -> Vec<(&'static str, Vec<String>)> {
        let [store, partition, ring, epoch] = self.parameters();
        let Some([key, version]) = self.retried else {
            let written_epoch = last_version.epoch.get().to_string();
            let sequence = last_version.sequence.to_string();
            let parameters = vec![store, partition, ring, epoch, written_epoch, sequence];

            return vec![(statements::RECORD_WRITTEN_VERSION, parameters)];
        };

        vec![
            (statements::LOCK_FENCE, vec![store.clone(), partition, ring]),
            (statements::CLAIM_REJECTED, vec![store, key.to_owned(), version.to_owned()]),
        ]
    }

    /// The error for a token that is not current: `WriteError::Foreign` if `other_ring` writes to the table, and
    /// otherwise `WriteError::Over`, which means that a later owner has taken over the partition.
    pub(in crate::sql) fn fencing_error(&self, other_ring: Option<String>) -> WriteError {
        match other_ring {
            Some(other_ring) => WriteError::Foreign(format!(
                "table '{}' is written by another ring, {other_ring}; if that ring no longer exists, take the table \
                 over with `nats-ring store adopt --config FILE` and this ring's configuration file",
                self.table
            )),
            None => WriteError::Over,
        }
    }
}
