//! Writes cache entries as rows, with one column for the key and one for the value.

use std::sync::Arc;

use async_trait::async_trait;

use super::database::Database;
use super::driver::Engine;
use super::model::statements::RowStatements;
use super::model::{
    CheckError, ColumnValue, DatabaseError, Escape, RefusedRow, RejectedWrite, RowChange, Rows, StoreFence,
};
use crate::cache::{ContentType, WriteError, WriteFence, Writer, Written};
use crate::types::Version;

/// Writes rows for a [`BackingStore`](crate::cache::BackingStore). See [`Database::write`].
///
/// [`Database`] shows how to set it up. It also lists the writes that the database has rejected:
///
/// ```no_run
/// # async fn example(writer: nats_ring::sql::RowWriter) -> Result<(), nats_ring::BoxError> {
/// for row in writer.refused().await? {
///     eprintln!("{} was rejected at {}: {}", row.key, row.at, row.reason);
///     writer.forget_refused(&row.key).await?;
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct RowWriter {
    database: Database,
    statements: Arc<RowStatements>,
    rows: Rows,
    /// The name that identifies this backing store in `nats_ring_turns` and `nats_ring_refused`: the table name and the
    /// key prefix.
    store: Arc<str>,
}

impl Database {
    /// Creates a writer of these rows, which must be a table with a value column and a unique key column. The writer
    /// creates two bookkeeping tables: `nats_ring_turns`, which fences former owners, and `nats_ring_refused`, which
    /// records rejected writes.
    ///
    /// # Errors
    /// [`DatabaseError`] if the rows are not writable or a name is invalid.
    pub fn write(&self, rows: &Rows) -> Result<RowWriter, DatabaseError> {
        let statements = rows.for_writing()?;
        let store = format!("{} {}", rows.table(), rows.prefix());
        Ok(RowWriter {
            database: self.clone(),
            statements: Arc::new(statements),
            rows: rows.clone(),
            store: store.trim().into(),
        })
    }
}

impl RowWriter {
    /// Checks that the database is reachable and can store these rows.
    ///
    /// # Errors
    /// [`CheckError`] with the database's message: `Wrong` for a configuration error, or `Away` if the database is
    /// unavailable or the failure may be transient.
    pub async fn check(&self) -> Result<(), CheckError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let checked = tokio::task::spawn_blocking(move || sqlite.check_writes()).await;
                checked.unwrap_or_else(|error| Err(CheckError::Away(error.to_string())))
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.check_writes(&self.statements).await,
        }
    }

    /// Transfers the table to `ring` from a ring that no longer exists. Returns the number of partitions that the old
    /// ring had written.
    ///
    /// # Errors
    /// Any database error.
    pub async fn adopt(&self, ring: uuid::Uuid) -> Result<u64, WriteError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let table = self.rows.table().to_owned();
                blocking(move || sqlite.adopt(&table, &ring.to_string())).await
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.adopt(self.rows.table(), &ring.to_string()).await,
        }
    }

    /// Lists the latest rejected write of each key, oldest first.
    ///
    /// # Errors
    /// Any database error.
    pub async fn refused(&self) -> Result<Vec<RefusedRow>, WriteError> {
        Ok(self.rejected_writes().await?.into_iter().map(|rejected| rejected.row).collect())
    }

    /// Like [`Self::refused`], with all that a retry needs.
    pub(crate) async fn rejected_writes(&self) -> Result<Vec<RejectedWrite>, WriteError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let store = Arc::clone(&self.store);
                blocking(move || sqlite.list_rejected(&store)).await
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.list_rejected(&self.store).await,
        }
    }

    /// Deletes the record of a rejected write.
    ///
    /// # Errors
    /// Any database error.
    pub async fn forget_refused(&self, key: &str) -> Result<(), WriteError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let store = Arc::clone(&self.store);
                let key = key.to_owned();

                blocking(move || sqlite.delete_rejected(&store, &key)).await
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.delete_rejected(&self.store, key).await,
        }
    }

    /// Writes a rejected write to the table and deletes its record, in one transaction. Returns `false`, and writes
    /// nothing, if a later write of the key has reached the database. A later write that is still pending replaces the
    /// row when it arrives. The cache is not updated.
    #[cfg(feature = "cli")]
    pub(crate) async fn retry(
        &self,
        ring: uuid::Uuid,
        partition: crate::types::PartitionId,
        rejected: &RejectedWrite,
        write: &Written,
    ) -> Result<bool, WriteError> {
        // The lowest epoch fences no owner, but creates the fence that the retry locks if there is none.
        let fence = WriteFence { ring, partition, epoch: crate::types::Epoch::new(0) };
        match self.begin(fence).await {
            Ok(_) | Err(WriteError::Over) => {}
            Err(error) => return Err(error),
        }

        match self.write_rows(fence, std::slice::from_ref(write), Some(rejected), refused).await {
            Ok(()) => Ok(true),
            Err(WriteError::Over) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether `cached` is what a load returns for a row that was written with this value.
    #[cfg(feature = "cli")]
    pub(crate) fn is_loaded_form(&self, cached: &crate::cache::CacheEntry, write: &Written) -> bool {
        let Ok(RowChange { value: Some(value), .. }) = self.to_row(write) else { return false };

        let has_loaded_type = match self.rows.content_type() {
            Some(configured) => cached.content_type == *configured,
            None => [ContentType::JSON, ContentType::TEXT, ContentType::BINARY].contains(&cached.content_type),
        };

        let is_json = cached.content_type.is_json();
        has_loaded_type
            && (value.clone().into_json().is_ok_and(|json| is_json && is_same_json(json.as_bytes(), &cached.value))
                || value.clone().into_text().is_ok_and(|text| text == cached.value)
                || value.into_bytes() == cached.value)
    }

    /// Writes a batch in one transaction, as its owner or, with `retried`, in place of that record. `on_duplicate`
    /// makes the error for a row that violates a unique or exclusion constraint.
    async fn write_rows(
        &self,
        fence: WriteFence,
        writes: &[Written],
        retried: Option<&RejectedWrite>,
        on_duplicate: fn(usize, String) -> WriteError,
    ) -> Result<(), WriteError> {
        let Some(last_version) = writes.last().map(|last| last.version) else { return Ok(()) };

        let mut rows = Vec::with_capacity(writes.len());
        for (number, write) in writes.iter().enumerate() {
            rows.push(self.to_row(write).map_err(|reason| WriteError::Refused { number, reason })?);
        }

        let is_json_configured = self.is_json_configured();
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let writer = self.clone();
                let retried = retried.cloned();

                blocking(move || {
                    let fence = writer.store_fence(fence, retried.as_ref());
                    sqlite.write(&fence, &writer.statements, is_json_configured, &rows, last_version)
                })
                .await
                .map_err(|error| match error {
                    // SQLite does not translate its messages.
                    WriteError::Refused { number, reason } if reason.starts_with("UNIQUE constraint failed") => {
                        on_duplicate(number, reason)
                    }
                    error => error,
                })
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => {
                let fence = self.store_fence(fence, retried);
                postgres.write(&fence, &self.statements, is_json_configured, rows, last_version, on_duplicate).await
            }
        }
    }

    /// Converts an entry to a row, or returns the reason why it cannot be stored.
    fn to_row(&self, Written { key, entry, .. }: &Written) -> Result<RowChange, String> {
        let key = std::str::from_utf8(key).map_err(|_| "the key is not valid UTF-8")?;
        let key = key.trim_prefix(self.rows.prefix()).to_owned();
        let text =
            |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| "the value is not valid UTF-8".to_owned());

        let value = entry.as_ref().map(|(value, content_type)| match content_type {
            content_type if content_type.is_json() => text(value).map(ColumnValue::Json),
            content_type if content_type.is_text() => text(value).map(ColumnValue::Text),
            _ => Ok(ColumnValue::Bytes(value.to_vec())),
        });

        Ok(RowChange { key, value: value.transpose()? })
    }

    fn store_fence<'a>(&'a self, fence: WriteFence, retried: Option<&'a RejectedWrite>) -> StoreFence<'a> {
        let retried = retried.map(|rejected| [rejected.row.key.as_str(), rejected.version.as_str()]);
        StoreFence { store: &self.store, table: self.rows.table(), prefix: self.rows.prefix(), fence, retried }
    }

    fn is_json_configured(&self) -> bool {
        self.rows.content_type().is_some_and(ContentType::is_json)
    }
}

#[async_trait]
impl Writer for RowWriter {
    async fn begin(&self, fence: WriteFence) -> Result<Version, WriteError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let writer = self.clone();
                blocking(move || sqlite.begin(&writer.store_fence(fence, None))).await
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.begin(&self.store_fence(fence, None)).await,
        }
    }

    async fn write(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        self.write_rows(fence, writes, None, refused).await
    }

    async fn write_acknowledged(&self, fence: WriteFence, writes: &[Written]) -> Result<(), WriteError> {
        self.write_rows(fence, writes, None, |number, reason| WriteError::NotYet { number, reason }).await
    }

    async fn keep_refused(&self, fence: WriteFence, rejected: &Written, reason: &str) -> Result<(), WriteError> {
        let rejected_at = time::OffsetDateTime::now_utc();
        let rejected_at = rejected_at.format(&time::format_description::well_known::Rfc3339).unwrap_or_default();
        let row = |escape: Escape| {
            let RejectedWrite { row: RefusedRow { key, value, reason, at }, version } =
                RejectedWrite::new(rejected, reason, rejected_at.clone(), escape);
            let [store, partition, ring, epoch] = self.store_fence(fence, None).parameters().map(Some);
            [store, Some(key), Some(version), value, Some(reason), Some(at), partition, ring, epoch]
        };

        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let row = row(Escape::Nothing);
                blocking(move || sqlite.record_rejected(&row)).await
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => {
                for escape in [Escape::Nothing, Escape::AllButKey, Escape::All] {
                    if postgres.record_rejected(&row(escape)).await? {
                        return Ok(());
                    }
                }

                Err(WriteError::Failed("the database's encoding cannot hold the record of a rejected write".into()))
            }
        }
    }
}

fn refused(number: usize, reason: String) -> WriteError {
    WriteError::Refused { number, reason }
}

/// Whether two JSON texts differ only in spacing and in the order of fields, which a `jsonb` column does not keep.
#[cfg(feature = "cli")]
fn is_same_json(left: &[u8], right: &[u8]) -> bool {
    let parse = |text: &[u8]| {
        // Parsing rounds long numbers, so compare the characters too.
        let mut characters: Vec<u8> = text.iter().copied().filter(|byte| !byte.is_ascii_whitespace()).collect();
        characters.sort_unstable();
        crate::types::parse_json_value(text).ok().map(|value| (value, characters))
    };

    parse(left).is_some_and(|left| Some(left) == parse(right))
}

#[cfg(feature = "sqlite")]
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, WriteError> + Send + 'static,
) -> Result<T, WriteError> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(WriteError::Failed(error.into())))
}
