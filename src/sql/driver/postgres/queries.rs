//! Reads and writes PostgreSQL rows. Keys are sent as text, which the server converts to the column's type.
//!
//! Statements are unnamed. Named statements of different nodes would collide behind a connection pooler, and would not
//! survive a schema change.

use std::error::Error;
use std::future::poll_fn;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{BufMut, BytesMut};
use deadpool_postgres::{Manager, Object, Pool, Runtime};
use futures::StreamExt;
use futures::future::{join_all, try_join_all};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{Format, IsNull, ToSql, Type, to_sql_checked};
use tokio_postgres::{AsyncMessage, Config, Row, SimpleQueryMessage, Transaction};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::connection_guard::ConnectionGuard;
use super::tls::TlsVerification;
use crate::cache::WriteError;
use crate::service::BoxError;
use crate::sql::model::statements::{self, RowStatements};
use crate::sql::model::{CheckError, ColumnValue, RefusedRow, RowChange, StoreFence};
use crate::types::{Epoch, Version};

/// Maximum number of buffered notifications. The server queues any more.
const NOTIFICATIONS_MAX: usize = 1024;
/// Timeout for connecting, and for waiting for a pooled connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection that is unresponsive for this long counts as lost. A firewall may have dropped it silently.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum retries of a transaction after a serialisation failure or deadlock.
const CONFLICT_RETRIES: usize = 5;

pub(in crate::sql) struct Postgres {
    pool: Pool,
    /// Used to open dedicated connections outside the pool.
    config: Config,
    tls: MakeRustlsConnect,
    /// Whether the bookkeeping tables, `nats_ring_turns` (fences) and `nats_ring_refused` (rejected writes), are known
    /// to exist.
    has_tables: AtomicBool,
}

impl Postgres {
    /// Creates the pool, which connects on first use.
    pub(in crate::sql) fn new(url: &str, connections: usize) -> Result<Self, String> {
        let (url, verification) = TlsVerification::extract_from(url)?;
        let mut config = Config::from_str(&url).map_err(|error| describe_error(&error))?;
        if config.get_application_name().is_none() {
            config.application_name("nats-ring");
        }
        config.connect_timeout(CONNECT_TIMEOUT).tcp_user_timeout(UNRESPONSIVE_TIMEOUT);
        config
            .keepalives_idle(UNRESPONSIVE_TIMEOUT / 3)
            .keepalives_interval(UNRESPONSIVE_TIMEOUT / 3)
            .keepalives_retries(3);
        let tls = MakeRustlsConnect::new(verification.config()?);
        let manager = Manager::new(config.clone(), tls.clone());
        let pool = Pool::builder(manager)
            // `connections` for reads, and as many for writes.
            .max_size(2 * connections)
            .runtime(Runtime::Tokio1)
            .wait_timeout(Some(CONNECT_TIMEOUT))
            .create_timeout(Some(CONNECT_TIMEOUT))
            .build();
        pool.map(|pool| Self { pool, config, tls, has_tables: AtomicBool::new(false) })
            .map_err(|error| error.to_string())
    }

    /// Streams the payloads of later notifications on `channel`, until the connection closes.
    pub(in crate::sql) async fn listen(&self, channel: &str) -> Result<BoxStream<'static, String>, BoxError> {
        let connecting = self.config.connect(self.tls.clone());
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connecting).await;
        let (client, mut connection) =
            connected.map_err(|_| "the connection timed out")?.map_err(|error| describe_error(&error))?;
        let (sender, receiver) = mpsc::channel(NOTIFICATIONS_MAX);
        tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await {
                if let AsyncMessage::Notification(notification) = message
                    && sender.send(notification.payload().to_owned()).await.is_err()
                {
                    return;
                }
            }
        });
        let quoted = channel.replace('"', "\"\"");
        client.batch_execute(&format!("LISTEN \"{quoted}\"")).await.map_err(|error| describe_error(&error))?;
        // The stream holds the client, because dropping it would close the connection.
        Ok(futures::stream::unfold((receiver, client), |(mut receiver, client)| async move {
            receiver.recv().await.map(|notification| (notification, (receiver, client)))
        })
        .boxed())
    }

    /// Returns the first row for each key. The queries are pipelined.
    pub(in crate::sql) async fn find(&self, sql: &str, keys: &[String]) -> Result<Vec<Option<ColumnValue>>, BoxError> {
        let client = self.acquire().await?;
        let found = try_join_all(keys.iter().map(|key| find_one(&client, sql, key))).await;
        client.release();
        found
    }

    /// Checks a query that takes a key, by running it with an empty one.
    pub(in crate::sql) async fn check_query(&self, sql: &str) -> Result<(), CheckError> {
        let client = self.pool.get().await.map_err(|error| to_check_error(&error))?;
        check_result(query(&client, sql, &[""]).await.map(|_| ()))
    }

    /// Checks a statement without parameters, by running it.
    pub(in crate::sql) async fn check_statement(&self, sql: &str) -> Result<(), CheckError> {
        let client = self.pool.get().await.map_err(|error| to_check_error(&error))?;
        check_result(client.batch_execute(sql).await)
    }

    /// Takes a pooled connection whose query is cancelled if the caller gives up.
    async fn acquire(&self) -> Result<ConnectionGuard, String> {
        Ok(ConnectionGuard::new(self.pool.get().await.map_err(|error| describe_error(&error))?, self.tls.clone()))
    }

    /// Implements `Writer::begin`: stores this owner's epoch, which fences earlier owners, and returns the version up
    /// to which the partition has been written.
    pub(in crate::sql) async fn begin(&self, fence: &StoreFence<'_>) -> Result<Version, WriteError> {
        let client = self.acquire_unguarded().await?;
        self.ensure_tables(&client).await?;
        let [store, partition, ring, epoch] = &fence.parameters();
        let found = query(&client, statements::RAISE_FENCE, &[store, partition, ring, epoch, fence.table]).await;
        match found.map_err(|error| failed(&error))?.first() {
            Some(row) => parse_version(row),
            None => Err(fencing_error(&client, fence).await),
        }
    }

    /// Creates the bookkeeping tables if they are missing. Checks first, so that existing tables need no `CREATE`
    /// privilege.
    async fn ensure_tables(&self, client: &Object) -> Result<(), WriteError> {
        if self.has_tables.load(Ordering::Relaxed) {
            return Ok(());
        }
        for (name, table) in [
            ("nats_ring_turns", statements::CREATE_FENCES_TABLE),
            ("nats_ring_refused", statements::CREATE_REJECTED_TABLE),
        ] {
            let found = query(client, "SELECT CAST(to_regclass(CAST($1 AS text)) AS text)", &[name]).await;
            let found = found.map_err(|error| failed(&error))?;
            if found.first().is_some_and(|row| row.try_get::<_, Option<&str>>(0).is_ok_and(|name| name.is_some())) {
                continue;
            }
            // If several nodes create the table at once, some may get a unique violation.
            if let Err(error) = client.batch_execute(table).await
                && error.code() != Some(&SqlState::UNIQUE_VIOLATION)
            {
                let cause = describe_error(&error);
                return Err(WriteError::Failed(
                    format!("{cause}; allow the database user to create this table, or create it yourself: {table}")
                        .into(),
                ));
            }
        }
        self.has_tables.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Implements `Writer::write`: writes `rows` and records `last_version` in one transaction, unless this owner has
    /// been fenced. `is_json_configured` makes the value column hold JSON, whatever its declared type.
    pub(in crate::sql) async fn write(
        &self,
        fence: &StoreFence<'_>,
        statements: &RowStatements,
        is_json_configured: bool,
        rows: Vec<RowChange>,
        last_version: Version,
    ) -> Result<(), WriteError> {
        let mut client = self.acquire().await.map_err(|error| WriteError::Failed(error.into()))?;
        let mut retries = 1..=CONFLICT_RETRIES;
        loop {
            let written = try_write(&mut client, fence, statements, is_json_configured, &rows, last_version).await;
            match written {
                // Conflict with another transaction.
                Err(TransactionError::Conflict(_)) if retries.next().is_some() => {}
                written => {
                    client.release();
                    return written.map_err(|cause| match cause {
                        TransactionError::Failed(error) => error,
                        TransactionError::Conflict(reason) => WriteError::Failed(reason.into()),
                    });
                }
            }
        }
    }

    /// Records a rejected write. `row` holds the parameters of `RECORD_REJECTED`, in column order.
    pub(in crate::sql) async fn record_rejected(&self, row: &[Option<String>; 6]) -> Result<(), WriteError> {
        let client = self.acquire_unguarded().await?;
        let parameters = row.iter().map(|text| (text.as_deref().map(AsText), Type::UNKNOWN));
        let recorded = client.query_typed_raw(statements::RECORD_REJECTED, parameters).await;
        // Errors arrive through the row stream, even though the statement returns no rows.
        let recorded = std::pin::pin!(recorded.map_err(|error| failed(&error))?).next().await;
        recorded.transpose().map(|_| ()).map_err(|error| failed(&error))
    }

    pub(in crate::sql) async fn list_rejected(&self, store: &str) -> Result<Vec<RefusedRow>, WriteError> {
        let client = self.acquire_unguarded().await?;
        self.ensure_tables(&client).await?;
        let rows = query(&client, statements::LIST_REJECTED, &[store]).await.map_err(|error| failed(&error))?;
        let row = |row: &Row| {
            Ok(RefusedRow {
                key: row.try_get(0)?,
                value: row.try_get(1)?,
                reason: row.try_get(2)?,
                at: row.try_get(3)?,
            })
        };
        rows.iter().map(row).collect::<Result<_, _>>().map_err(|error: tokio_postgres::Error| failed(&error))
    }

    pub(in crate::sql) async fn delete_rejected(&self, store: &str, key: &str) -> Result<(), WriteError> {
        let client = self.acquire_unguarded().await?;
        query(&client, statements::DELETE_REJECTED, &[store, key]).await.map(|_| ()).map_err(|error| failed(&error))
    }

    pub(in crate::sql) async fn first_column(&self, query: &str) -> Result<Vec<String>, BoxError> {
        let client = self.pool.get().await.map_err(|error| describe_error(&error))?;
        let rows = client.simple_query(query).await.map_err(|error| describe_error(&error))?;
        let first = |message: &SimpleQueryMessage| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        Ok(rows.iter().filter_map(first).collect())
    }

    /// Transfers the table to `ring`, and returns the number of partitions transferred.
    pub(in crate::sql) async fn adopt(&self, table: &str, ring: &str) -> Result<u64, WriteError> {
        let client = self.acquire_unguarded().await?;
        self.ensure_tables(&client).await?;
        let parameters: [(&(dyn ToSql + Sync), Type); 2] =
            [(&AsText(table), Type::UNKNOWN), (&AsText(ring), Type::UNKNOWN)];
        client.execute_typed(statements::ADOPT, &parameters).await.map_err(|error| failed(&error))
    }

    /// Takes a pooled connection, without the cancellation of `acquire`.
    async fn acquire_unguarded(&self) -> Result<Object, WriteError> {
        self.pool.get().await.map_err(|error| failed(&error))
    }
}

async fn find_one(client: &Object, sql: &str, key: &str) -> Result<Option<ColumnValue>, BoxError> {
    match query(client, sql, &[key]).await {
        // Compare the stored key (column 2) as text: in a numeric column, `07` finds the row of 7, which belongs to a
        // different cache key.
        Ok(rows) => rows.first().filter(|row| is_key(row, 2, key)).map(column_value).transpose(),
        // For example, 'abc' cannot match a row in a numeric column.
        Err(error) if error.code().is_some_and(is_invalid_key) => Ok(None),
        Err(error) => Err(describe_error(&error).into()),
    }
}

/// Whether the row's key has exactly this text. A null key, as returned for a custom query, always matches.
fn is_key(row: &Row, column: usize, key: &str) -> bool {
    row.try_get::<_, Option<&str>>(column).is_ok_and(|stored_key| stored_key.is_none_or(|stored_key| stored_key == key))
}

/// Why a transaction did not commit.
enum TransactionError {
    Failed(WriteError),
    /// A serialisation failure or deadlock, after which the transaction can be retried.
    Conflict(String),
}

impl From<tokio_postgres::Error> for TransactionError {
    fn from(error: tokio_postgres::Error) -> Self {
        let conflicts = [SqlState::T_R_SERIALIZATION_FAILURE, SqlState::T_R_DEADLOCK_DETECTED];
        match error.code() {
            Some(code) if conflicts.contains(code) => Self::Conflict(describe_error(&error)),
            _ => Self::Failed(failed(&error)),
        }
    }
}

/// One attempt at the transaction of `Postgres::write`.
async fn try_write(
    client: &mut Object,
    fence: &StoreFence<'_>,
    statements: &RowStatements,
    is_json_configured: bool,
    rows: &[RowChange],
    last_version: Version,
) -> Result<(), TransactionError> {
    let transaction = client.transaction().await?;
    // Check constraints per statement, so that a violation can be attributed to its row.
    transaction.batch_execute("SET CONSTRAINTS ALL IMMEDIATE").await?;
    let [store, partition, ring, epoch] = &fence.parameters();
    let (written_epoch, written_sequence) = (last_version.epoch.get().to_string(), last_version.sequence.to_string());
    let texts = [store, partition, ring, epoch, &written_epoch, &written_sequence].map(|text| AsText(text));
    let parameters: Vec<(&(dyn ToSql + Sync), Type)> = texts.iter().map(|text| (text as _, Type::UNKNOWN)).collect();
    if transaction.execute_typed(statements::RECORD_WRITTEN_VERSION, &parameters).await? == 0 {
        drop(transaction);
        return Err(TransactionError::Failed(fencing_error(client, fence).await));
    }
    let probe = format!("SELECT CAST(pg_typeof(({})) AS text)", statements.probe_type);
    let value_type = transaction.query_typed(&probe, &[]).await?;
    let column = ColumnKind::from_type(value_type.first().and_then(|row| row.try_get(0).ok()), is_json_configured);
    let mut texts = Vec::with_capacity(rows.len());
    for (number, RowChange { key, value }) in rows.iter().enumerate() {
        let value = value.clone().map(|value| column.encode(value)).transpose();
        let rejected = |reason| TransactionError::Failed(WriteError::Refused { number, reason });
        texts.push((key.as_str(), value.map_err(rejected)?));
    }
    // The writes are pipelined.
    let written =
        join_all(texts.iter().map(|(key, value)| write_row(&transaction, fence, statements, key, value.as_deref())));
    for (number, written) in written.await.into_iter().enumerate() {
        let (key, _) = texts[number];
        match written {
            Ok(Some(stored_key)) if stored_key != key => {
                let reason = format!("the table stores the key as '{stored_key}', not '{key}'");
                return Err(TransactionError::Failed(WriteError::Refused { number, reason }));
            }
            Ok(_) => {}
            Err(error) => return Err(classify_row_error(number, error)),
        }
    }
    transaction.commit().await?;
    Ok(())
}

/// Writes or deletes a row. Returns the key as the table stores it, or `None` if there was no row to delete.
async fn write_row(
    transaction: &Transaction<'_>,
    fence: &StoreFence<'_>,
    statements: &RowStatements,
    key: &str,
    value: Option<&str>,
) -> Result<Option<String>, tokio_postgres::Error> {
    let (key_text, value_text) = (AsText(key), value.map(AsText));
    let key: (&(dyn ToSql + Sync), Type) = (&key_text, Type::UNKNOWN);
    let cache_key = format!("{}{}", fence.prefix, key_text.0);
    let (store, cache_key) = (AsText(fence.store), AsText(&cache_key));
    let rejected_key: [(&(dyn ToSql + Sync), Type); 2] = [(&store, Type::UNKNOWN), (&cache_key, Type::UNKNOWN)];
    let written = async {
        match &value_text {
            Some(value) => transaction.query_typed(&statements.upsert, &[key, (value, Type::UNKNOWN)]).await,
            None => transaction.query_typed(&statements.delete, &[key]).await,
        }
    };
    // This write supersedes any rejected write recorded for the key.
    let (written, cleared) =
        futures::join!(written, transaction.execute_typed(statements::DELETE_REJECTED, &rejected_key));
    let stored_key = written?.first().map(|row| row.try_get(0)).transpose()?;
    cleared?;
    Ok(stored_key)
}

/// Classifies the error of the row at index `number` of the batch. Errors are permanent for that row, except a foreign
/// key violation and those caused by the connection, the server or the statement. A missing privilege counts as
/// permanent.
fn classify_row_error(number: usize, error: tokio_postgres::Error) -> TransactionError {
    let Some(code) = error.code().cloned() else { return error.into() };
    // SQLSTATE classes: connection, transaction state, rollback, syntax or access rule, resources, object state,
    // operator intervention, system error, internal error.
    let is_transient =
        ["08", "25", "40", "42", "53", "55", "57", "58", "XX"].iter().any(|class| code.code().starts_with(class));
    let reason = describe_error(&error);
    match code {
        // The referenced row may not have been written yet.
        SqlState::FOREIGN_KEY_VIOLATION => TransactionError::Failed(WriteError::NotYet { number, reason }),
        code if !is_transient || code == SqlState::INSUFFICIENT_PRIVILEGE => {
            TransactionError::Failed(WriteError::Refused { number, reason })
        }
        _ => error.into(),
    }
}

/// Runs an unnamed statement with parameters in text format.
async fn query(client: &Object, sql: &str, texts: &[&str]) -> Result<Vec<Row>, tokio_postgres::Error> {
    let texts: Vec<AsText<'_>> = texts.iter().map(|text| AsText(text)).collect();
    let parameters: Vec<(&(dyn ToSql + Sync), Type)> = texts.iter().map(|text| (text as _, Type::UNKNOWN)).collect();
    client.query_typed(sql, &parameters).await
}

/// Finds out why the fencing token was not accepted.
async fn fencing_error(client: &Object, fence: &StoreFence<'_>) -> WriteError {
    let [_, _, ring, _] = fence.parameters();
    match query(client, statements::FIND_OTHER_RING, &[fence.table, &ring]).await {
        Ok(rows) => fence.fencing_error(rows.first().and_then(|row| row.try_get(0).ok())),
        Err(error) => failed(&error),
    }
}

/// Interprets the result of a check. `check_query` uses an empty key, which a numeric column, for example, cannot
/// accept. That error does not mean that the statement is wrong.
fn check_result(result: Result<(), tokio_postgres::Error>) -> Result<(), CheckError> {
    match result {
        Err(error) if error.code().is_some_and(is_invalid_key) => Ok(()),
        result => result.map_err(|error| to_check_error(&error)),
    }
}

/// Classifies configuration errors as permanent (`CheckError::Wrong`), and other errors as transient
/// (`CheckError::Away`).
fn to_check_error(error: &(dyn Error + 'static)) -> CheckError {
    let mut cause = Some(error);
    while let Some(error) = cause {
        let code = error.downcast_ref::<tokio_postgres::Error>().and_then(tokio_postgres::Error::code);
        // SQLSTATE classes: syntax or access rule, authorisation, unknown database, invalid data.
        if code.is_some_and(|code| ["42", "28", "3D", "22"].iter().any(|class| code.code().starts_with(class))) {
            return CheckError::Wrong(describe_error(error));
        }
        cause = error.source();
    }
    CheckError::Away(describe_error(error))
}

/// The kind of value that a column accepts.
enum ColumnKind {
    Json,
    Bytes,
    Text,
}

impl ColumnKind {
    fn from_type(type_name: Option<&str>, is_json_configured: bool) -> Self {
        match type_name {
            Some("json" | "jsonb") => Self::Json,
            Some("bytea") => Self::Bytes,
            _ if is_json_configured => Self::Json,
            _ => Self::Text,
        }
    }

    /// Encodes the value in the server's text format.
    fn encode(&self, value: ColumnValue) -> Result<String, String> {
        match self {
            Self::Json => value.into_json(),
            Self::Text => value.into_text(),
            Self::Bytes => {
                let digits = value.into_bytes().into_iter().map(|byte| format!("{byte:02x}"));
                Ok(std::iter::once("\\x".to_owned()).chain(digits).collect())
            }
        }
    }
}

fn parse_version(row: &Row) -> Result<Version, WriteError> {
    let number = |column| row.try_get::<_, &str>(column).ok()?.parse::<u64>().ok();
    let version = number(0).zip(number(1)).map(|(epoch, sequence)| Version { epoch: Epoch::new(epoch), sequence });
    version.ok_or_else(|| WriteError::Failed("table nats_ring_turns contains a non-numeric version".into()))
}

fn failed(error: &(dyn Error + 'static)) -> WriteError {
    WriteError::Failed(describe_error(error).into())
}

/// Whether the error means that the key cannot be converted to its column's type, so that no row can have it.
fn is_invalid_key(code: &SqlState) -> bool {
    [
        SqlState::INVALID_TEXT_REPRESENTATION,
        SqlState::NUMERIC_VALUE_OUT_OF_RANGE,
        SqlState::INVALID_DATETIME_FORMAT,
        SqlState::DATETIME_FIELD_OVERFLOW,
        // Text that contains a NUL byte.
        SqlState::CHARACTER_NOT_IN_REPERTOIRE,
    ]
    .contains(code)
}

/// Decodes a row that holds the value as text and the name of its type.
fn column_value(row: &Row) -> Result<ColumnValue, BoxError> {
    let (text, type_name): (Option<String>, String) = (row.try_get(0)?, row.try_get(1)?);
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
            ColumnValue::Bytes(from_hex(digits)?)
        }
        _ => ColumnValue::Text(text),
    })
}

fn from_hex(text: &str) -> Result<Vec<u8>, BoxError> {
    let digit =
        |byte: u8| (byte as char).to_digit(16).map(|digit| digit as u8).ok_or("a bytea value is not valid hexadecimal");
    text.as_bytes().chunks_exact(2).map(|pair| Ok(digit(pair[0])? << 4 | digit(pair[1])?)).collect()
}

/// Formats an error with its causes, because the top-level message is generic. A server error is reported verbatim, on
/// one line.
fn describe_error(error: &(dyn Error + 'static)) -> String {
    if let Some(db_error) = error.downcast_ref::<tokio_postgres::Error>().and_then(tokio_postgres::Error::as_db_error) {
        let detail = db_error.detail().map_or(String::new(), |detail| format!(" ({detail})"));
        return format!("{}{detail}", db_error.message()).replace('\n', " ");
    }
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(error) = cause {
        let cause_text = error.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        cause = error.source();
    }
    text
}

/// A parameter of any type, sent in text format for the server to parse.
#[derive(Debug)]
struct AsText<'a>(&'a str);

impl ToSql for AsText<'_> {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        out.put_slice(self.0.as_bytes());
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        Format::Text
    }

    to_sql_checked!();
}
