//! Reads and writes PostgreSQL rows. Keys are sent as text, which the server converts to the column's type.
//!
//! Statements are unnamed. Named statements of different nodes would collide behind a connection pooler, and would not
//! survive a schema change.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use deadpool::Runtime;
use deadpool::managed::{Object, Pool, PoolError};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row, SimpleQueryMessage};

use super::batch::{self, TransactionError};
use super::connection_guard::ConnectionGuard;
use super::errors::{describe_error, failed, to_check_error};
use super::failover::Connector;
use super::session::{AsText, LIMIT_BLOCKED_SEND, is_read_only, query};
use crate::cache::WriteError;
use crate::service::BoxError;
use crate::sql::model::statements::{self, RowStatements};
use crate::sql::model::{CheckError, ColumnValue, RefusedRow, RejectedWrite, RowChange, StoreFence};
use crate::types::{Epoch, Version};

/// Maximum number of buffered notifications. The server queues any more.
const NOTIFICATIONS_MAX: usize = 1024;
/// Timeout for waiting for a pooled connection, and for the response to `LISTEN`.
const WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum retries of a transaction after a serialisation failure or deadlock.
const CONFLICT_RETRIES: usize = 5;

pub(in crate::sql) struct Postgres {
    pool: Pool<Connector>,
    /// Whether the bookkeeping tables, `nats_ring_turns` (fences) and `nats_ring_refused` (rejected writes), are known
    /// to exist.
    has_tables: AtomicBool,
}

impl Postgres {
    /// Creates the pool, which connects on first use.
    pub(in crate::sql) fn new(url: &str, connections: usize) -> Result<Self, String> {
        let pool = Pool::builder(Connector::new(url)?)
            // `connections` for reads, and as many for writes.
            .max_size(2 * connections)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(WAIT_TIMEOUT))
            .build();

        pool.map(|pool| Self { pool, has_tables: AtomicBool::new(false) }).map_err(|error| error.to_string())
    }

    /// Streams the payloads of later notifications on `channel`, until the connection closes, or its server has been
    /// replaced as the primary.
    pub(in crate::sql) async fn listen(&self, channel: &str) -> Result<BoxStream<'static, String>, BoxError> {
        self.pool.manager().require_primary();

        let (sender, mut receiver) = mpsc::channel(NOTIFICATIONS_MAX);
        let connection = self.pool.manager().connect(Some(sender)).await?;

        let quoted = channel.replace('"', "\"\"");
        let listen = format!("LISTEN \"{quoted}\"");
        let listening = tokio::time::timeout(WAIT_TIMEOUT, connection.client.batch_execute(&listen)).await;

        listening.map_err(|_| "the server did not respond to LISTEN")?.map_err(|error| describe_error(&error))?;

        // Loads must not come from a former primary, whose changes this connection does not report.
        self.pool.manager().retire_connections();

        // The stream holds the connection, because dropping it would close it.
        let pool = self.pool.clone();
        let superseded = async move { pool.manager().wait_until_superseded(&connection).await };

        Ok(futures::stream::poll_fn(move |context| receiver.poll_recv(context)).take_until(superseded).boxed())
    }

    /// Returns the first row for each key. The queries are pipelined.
    pub(in crate::sql) async fn find(&self, sql: &str, keys: &[String]) -> Result<Vec<Option<ColumnValue>>, BoxError> {
        let sql = format!("SELECT *, {LIMIT_BLOCKED_SEND} FROM ({sql}) found");
        let client = self.acquire().await?;

        // Wait for every query even after an error, so that the connection is idle when it returns to the pool.
        let found = join_all(keys.iter().map(|key| find_one(&client, &sql, key))).await;
        client.release();
        found.into_iter().collect()
    }

    /// Checks a query that takes a key. The key is null, which every type accepts.
    pub(in crate::sql) async fn check_query(&self, sql: &str) -> Result<(), CheckError> {
        let client = self.acquire().await?;
        let checked = client.query_typed(&without_rows(sql), &[(&None::<AsText<'_>>, Type::UNKNOWN)]).await;
        client.release();

        checked.map(|_| ()).map_err(|error| to_check_error(&error))
    }

    /// Creates the bookkeeping tables, and checks that the role can write them and these rows.
    pub(in crate::sql) async fn check_writes(&self, statements: &RowStatements) -> Result<(), CheckError> {
        let client = self.acquire_for_write().await?;
        let checked = async {
            self.ensure_tables(&client).await?;
            client.batch_execute(&batch::check(statements)).await.map_err(|error| to_check_error(&error))
        }
        .await;

        self.release_after_write(client, checked.is_err()).await;
        checked
    }

    /// Checks that the server can deliver notifications.
    pub(in crate::sql) async fn check_listen(&self) -> Result<(), CheckError> {
        let client = self.acquire_for_write().await?;
        let standby = query(&client, "SELECT 1 WHERE pg_is_in_recovery()", &[]).await;
        client.release();

        if standby.map_err(|error| to_check_error(&error))?.is_empty() {
            return Ok(());
        }

        Err(CheckError::Wrong("a standby delivers no notifications; connect to the primary to use notify".to_owned()))
    }

    /// Takes a pooled connection whose query is cancelled if the caller gives up.
    async fn acquire(&self) -> Result<ConnectionGuard, CheckError> {
        Ok(ConnectionGuard::new(self.acquire_unguarded().await?, self.pool.manager().tls()))
    }

    /// Like `acquire`, for work that a standby cannot do.
    async fn acquire_for_write(&self) -> Result<ConnectionGuard, CheckError> {
        self.pool.manager().require_primary();
        self.acquire().await
    }

    /// If the write has failed on a read-only session, the host name may by now lead to a new primary.
    async fn release_after_write(&self, client: ConnectionGuard, has_failed: bool) {
        if has_failed && is_read_only(&client).await.unwrap_or(false) {
            self.pool.manager().retire_connections();
        }

        client.release();
    }

    /// Implements `Writer::begin`: stores this owner's epoch, which fences earlier owners, and returns the version up
    /// to which the partition has been written.
    pub(in crate::sql) async fn begin(&self, fence: &StoreFence<'_>) -> Result<Version, WriteError> {
        let client = self.acquire_for_write().await.map_err(|error| failed(&error))?;
        let begun = async {
            self.ensure_tables(&client).await.map_err(|error| failed(&error))?;
            raise_fence(&client, fence).await
        }
        .await;

        self.release_after_write(client, begun.is_err()).await;
        begun
    }

    /// Creates the bookkeeping tables, unless they are known to exist.
    async fn ensure_tables(&self, client: &Client) -> Result<(), CheckError> {
        if self.has_tables.load(Ordering::Relaxed) {
            return Ok(());
        }

        create_tables(client).await.map_err(|error| match to_check_error(&error) {
            CheckError::Wrong(cause) => CheckError::Wrong(format!(
                "{cause}; allow the database user to create these tables, or create them yourself: {}; {}",
                statements::CREATE_FENCES_TABLE,
                statements::CREATE_REJECTED_TABLE
            )),
            away @ CheckError::Away(_) => away,
        })?;

        self.has_tables.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Implements `Writer::write`: writes `rows` and records `last_version` in one transaction, unless this owner has
    /// been fenced. `is_json_configured` makes the value column hold JSON, whatever its declared type.
    /// `on_duplicate` makes the error for a row that violates a unique or exclusion constraint.
    pub(in crate::sql) async fn write(
        &self,
        fence: &StoreFence<'_>,
        statements: &RowStatements,
        is_json_configured: bool,
        rows: Vec<RowChange>,
        last_version: Version,
        on_duplicate: fn(usize, String) -> WriteError,
    ) -> Result<(), WriteError> {
        let client = self.acquire_for_write().await.map_err(|error| failed(&error))?;
        let mut retries = 1..=CONFLICT_RETRIES;
        let written = loop {
            let written = batch::try_write(&client, fence, statements, is_json_configured, &rows, last_version).await;
            let Err(cause) = written else { break Ok(()) };

            if let Err(error) = client.batch_execute("ROLLBACK").await {
                // The guard closes the connection, whose state is unknown.
                return Err(if let TransactionError::Failed(cause) = cause { cause } else { failed(&error) });
            }

            match cause {
                TransactionError::Conflict(_) if retries.next().is_some() => {}
                TransactionError::Conflict(reason) => break Err(WriteError::Failed(reason.into())),
                TransactionError::Fenced => break Err(fencing_error(&client, fence).await),
                TransactionError::Duplicate { number, reason } => break Err(on_duplicate(number, reason)),
                TransactionError::Failed(WriteError::NotYet { number, reason })
                    if is_parent_table_locked(&client, &statements.table).await =>
                {
                    break Err(WriteError::Busy { number, reason });
                }
                TransactionError::Failed(error) => break Err(error),
            }
        };

        self.release_after_write(client, matches!(written, Err(WriteError::Failed(_)))).await;
        written
    }

    /// Records a rejected write. `row` holds the parameters of `RECORD_REJECTED`. Returns `false`, and records nothing,
    /// if the database's encoding cannot hold the text.
    pub(in crate::sql) async fn record_rejected(&self, row: &[Option<String>]) -> Result<bool, WriteError> {
        let client = self.acquire_for_write().await.map_err(|error| failed(&error))?;
        let texts: Vec<Option<AsText<'_>>> = row.iter().map(|text| text.as_deref().map(AsText)).collect();
        let parameters: Vec<(&(dyn ToSql + Sync), Type)> =
            texts.iter().map(|text| (text as _, Type::UNKNOWN)).collect();
        let recorded = client.execute_typed(statements::RECORD_REJECTED, &parameters).await;

        self.release_after_write(client, recorded.is_err()).await;

        match recorded {
            Ok(_) => Ok(true),
            Err(error) if error.code() == Some(&SqlState::UNTRANSLATABLE_CHARACTER) => Ok(false),
            Err(error) => Err(failed(&error)),
        }
    }

    pub(in crate::sql) async fn list_rejected(&self, store: &str) -> Result<Vec<RejectedWrite>, WriteError> {
        let connection = self.acquire_unguarded().await.map_err(|error| failed(&error))?;
        let client = &connection.client;

        self.ensure_tables(client).await.map_err(|error| failed(&error))?;

        let rows = query(client, statements::LIST_REJECTED, &[store]).await.map_err(|error| failed(&error))?;
        let row = |row: &Row| {
            let listed = RefusedRow {
                key: row.try_get(0)?,
                value: row.try_get(1)?,
                reason: row.try_get(2)?,
                at: row.try_get(3)?,
            };

            Ok(RejectedWrite { row: listed, version: row.try_get(4)? })
        };

        rows.iter().map(row).collect::<Result<_, _>>().map_err(|error: tokio_postgres::Error| failed(&error))
    }

    pub(in crate::sql) async fn delete_rejected(&self, store: &str, key: &str) -> Result<(), WriteError> {
        let connection = self.acquire_unguarded().await.map_err(|error| failed(&error))?;
        let client = &connection.client;

        query(client, statements::DELETE_REJECTED, &[store, key]).await.map(|_| ()).map_err(|error| failed(&error))
    }

    pub(in crate::sql) async fn first_column(&self, query: &str) -> Result<Vec<String>, BoxError> {
        let connection = self.acquire_unguarded().await?;
        let rows = connection.client.simple_query(query).await.map_err(|error| describe_error(&error))?;
        let first = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };

        Ok(rows.iter().filter_map(first).collect())
    }

    /// Transfers the table to `ring`, and returns the number of partitions transferred.
    pub(in crate::sql) async fn adopt(&self, table: &str, ring: &str) -> Result<u64, WriteError> {
        let connection = self.acquire_unguarded().await.map_err(|error| failed(&error))?;
        let client = &connection.client;

        self.ensure_tables(client).await.map_err(|error| failed(&error))?;

        let parameters: [(&(dyn ToSql + Sync), Type); 2] =
            [(&AsText(table), Type::UNKNOWN), (&AsText(ring), Type::UNKNOWN)];
        client.execute_typed(statements::ADOPT, &parameters).await.map_err(|error| failed(&error))
    }

    /// Takes a pooled connection, without the cancellation of `acquire`.
    async fn acquire_unguarded(&self) -> Result<Object<Connector>, CheckError> {
        self.pool.get().await.map_err(|error| match error {
            PoolError::Backend(error) => error,
            error => CheckError::Away(error.to_string()),
        })
    }
}

async fn find_one(client: &Client, sql: &str, key: &str) -> Result<Option<ColumnValue>, BoxError> {
    let error = match query(client, sql, &[key]).await {
        Ok(rows) => return rows.first().filter(|row| is_key(row, key)).map(column_value).transpose(),
        Err(error) => error,
    };

    // A key that cannot be converted, such as 'abc' for a numeric column, matches no row. Invalid data in a row causes
    // the same error, but only if the row is read.
    if is_invalid_data(&error)
        && query(client, &without_rows(sql), &[key]).await.is_err_and(|error| is_invalid_data(&error))
    {
        return Ok(None);
    }

    Err(describe_error(&error).into())
}

/// Whether a table that `table` refers to is locked against writes, so that no node can write a missing parent row.
async fn is_parent_table_locked(client: &Client, table: &str) -> bool {
    let sql = "SELECT 1 FROM pg_constraint c JOIN pg_locks l ON l.relation = c.confrelid \
               JOIN pg_database d ON d.oid = l.database AND d.datname = current_database() \
               WHERE c.conrelid = to_regclass(CAST($1 AS text)) \
               AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')";

    query(client, sql, &[table]).await.is_ok_and(|locks| !locks.is_empty())
}

/// A query that is planned and takes its parameters like `sql`, but reads nothing.
fn without_rows(sql: &str) -> String {
    format!("SELECT * FROM ({sql}) planned LIMIT 0")
}

fn is_invalid_data(error: &tokio_postgres::Error) -> bool {
    error.code().is_some_and(|code| code.code().starts_with("22"))
}

/// Whether the row's key has exactly this text: in a numeric column, `07` finds the row of 7, which belongs to a
/// different cache key. A null key, as returned for a custom query, always matches.
fn is_key(row: &Row, key: &str) -> bool {
    let spellings = row.try_get::<_, Option<Vec<Option<&str>>>>(2);
    spellings.is_ok_and(|spellings| spellings.is_none_or(|spellings| spellings.contains(&Some(key))))
}

/// Raises the fence, and returns the version up to which the partition has been written.
async fn raise_fence(client: &Client, fence: &StoreFence<'_>) -> Result<Version, WriteError> {
    let [store, partition, ring, epoch] = &fence.parameters();
    let found = query(client, statements::RAISE_FENCE, &[store, partition, ring, epoch, fence.table]).await;
    match found.map_err(|error| failed(&error))?.first() {
        Some(row) => parse_version(row),
        None => Err(fencing_error(client, fence).await),
    }
}

/// Creates the bookkeeping tables if they are missing. Checks first, so that existing tables need no `CREATE`
/// privilege.
async fn create_tables(client: &Client) -> Result<(), tokio_postgres::Error> {
    for (name, table) in
        [("nats_ring_turns", statements::CREATE_FENCES_TABLE), ("nats_ring_refused", statements::CREATE_REJECTED_TABLE)]
    {
        let found = query(client, "SELECT 1 WHERE to_regclass(CAST($1 AS text)) IS NOT NULL", &[name]).await?;

        // Several nodes may create the table at once.
        let lost_race = [SqlState::UNIQUE_VIOLATION, SqlState::DUPLICATE_TABLE, SqlState::DUPLICATE_OBJECT];

        if found.is_empty()
            && let Err(error) = client.batch_execute(table).await
            && !error.code().is_some_and(|code| lost_race.contains(code))
        {
            return Err(error);
        }
    }

    Ok(())
}

/// Finds out why the fencing token was not accepted.
async fn fencing_error(client: &Client, fence: &StoreFence<'_>) -> WriteError {
    let [_, _, ring, _] = fence.parameters();
    match query(client, statements::FIND_OTHER_RING, &[fence.table, &ring]).await {
        Ok(rows) => fence.fencing_error(rows.first().and_then(|row| row.try_get(0).ok())),
        Err(error) => failed(&error),
    }
}

fn parse_version(row: &Row) -> Result<Version, WriteError> {
    let number = |column| row.try_get::<_, &str>(column).ok()?.parse::<u64>().ok();
    let version = number(0).zip(number(1)).map(|(epoch, sequence)| Version { epoch: Epoch::new(epoch), sequence });
    version.ok_or_else(|| WriteError::Failed("table nats_ring_turns contains a non-numeric version".into()))
}

/// Decodes a row that holds the value as text and the name of its type.
fn column_value(row: &Row) -> Result<ColumnValue, BoxError> {
    let text: Option<String> = row.try_get(0)?;
    let type_name: String = row.try_get(1)?;
    let Some(text) = text else { return Ok(ColumnValue::Json("null".to_owned())) };

    Ok(match type_name.as_str() {
        "json" | "jsonb" | "smallint" | "integer" | "bigint" | "boolean" => ColumnValue::Json(text),
        // `NaN` and infinities are not JSON numbers.
        "real" | "double precision" | "numeric" => {
            let is_json = serde_json::from_str::<serde_json::Number>(&text).is_ok();
            if is_json { ColumnValue::Json(text) } else { ColumnValue::Text(text) }
        }
        "bytea" => {
            let digits = text
                .strip_prefix("\\x")
                .ok_or("bytea values use the escape format; set bytea_output = hex for this role")?;

            let decoded = HEXLOWER_PERMISSIVE.decode(digits.as_bytes());
            ColumnValue::Bytes(decoded.map_err(|_| "a bytea value is not valid hexadecimal")?)
        }
        _ => ColumnValue::Text(text),
    })
}
