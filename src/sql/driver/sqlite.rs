//! Reads and writes the rows of a SQLite file. All calls block, and must run on a blocking thread.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rusqlite::types::{ToSql, Value as SqlValue, ValueRef};
use rusqlite::{
    Connection, ErrorCode, OpenFlags, OptionalExtension, Row, Transaction, TransactionBehavior, ffi, params,
    params_from_iter,
};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::cache::WriteError;
use crate::service::BoxError;
use crate::sql::model::statements::{self, RowStatements, sqlite as dialect};
use crate::sql::model::{CheckError, ColumnValue, RefusedRow, RejectedWrite, RowChange, StoreFence};
use crate::types::{Epoch, Version};

/// How long to wait for another program's write lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// A database file and its idle connections.
pub(in crate::sql) struct Sqlite {
    /// The file's path, which may be followed by `?` and options.
    path: PathBuf,
    idle: Mutex<Vec<FileConnection>>,
    max_idle: usize,
}

/// A connection, and the file that it has open.
struct FileConnection {
    connection: Connection,
    /// The device and inode, which change when another file is renamed to the path.
    file_id: Option<(u64, u64)>,
}

impl Sqlite {
    pub(in crate::sql) fn new(path: PathBuf, max_idle: usize) -> Self {
        Self { path, idle: Mutex::default(), max_idle }
    }

    /// Returns the first row for each key: all columns as a JSON object if `is_whole_row`, otherwise the value column.
    pub(in crate::sql) fn find(
        &self,
        sql: &str,
        keys: &[String],
        is_whole_row: bool,
    ) -> Result<Vec<Option<ColumnValue>>, BoxError> {
        let pooled = self.connection()?;
        let found = {
            let mut statement = pooled.connection.prepare_cached(sql)?;
            let mut find = |key: &String| {
                let mut rows = statement.query([key])?;
                let Some(row) = rows.next()? else { return Ok(None) };
                // Compare the stored key (column 0) as text: in a numeric column, `07` finds the row of 7, which
                // belongs to a different cache key. A custom query returns a null key, which always matches.
                if row.get::<_, Option<String>>(0)?.is_some_and(|stored_key| stored_key != *key) {
                    return Ok(None);
                }
                let value = if is_whole_row {
                    row_as_object(row)?
                } else {
                    column_value(row.get_ref(1)?, is_json_column(row, 1))?
                };
                Ok::<_, BoxError>(Some(value))
            };
            keys.iter().map(&mut find).collect::<Result<Vec<_>, _>>()?
        };
        self.release(pooled);
        Ok(found)
    }

    /// Takes an idle connection to the file that is now at the path, or opens one.
    fn connection(&self) -> Result<FileConnection, BoxError> {
        let (file, name) = file_and_name(&self.path);
        let file_id = std::fs::metadata(file).ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.retain(|idle| idle.file_id == file_id);
        if let Some(idle) = idle.pop() {
            return Ok(idle);
        }
        drop(idle);
        // No `CREATE` flag, so that a mistyped path does not create an empty database.
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
        let connection =
            Connection::open_with_flags(name, flags).map_err(|error| format!("{}: {error}", self.path.display()))?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        // The default depends on how SQLite was built.
        connection.pragma_update(None, "foreign_keys", true)?;
        Ok(FileConnection { connection, file_id })
    }

    /// Runs `work` in one transaction on a pooled connection.
    fn transact<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T, WriteError>) -> Result<T, WriteError> {
        let mut pooled = self.connection().map_err(failed)?;
        let transaction = lock_for_writing(&mut pooled.connection)?;
        let output = work(&transaction)?;
        transaction.commit().map_err(failed)?;
        self.release(pooled);
        Ok(output)
    }

    /// Implements `Writer::begin`: stores this owner's epoch, which fences earlier owners, and returns the version up
    /// to which the partition has been written.
    pub(in crate::sql) fn begin(&self, fence: &StoreFence<'_>) -> Result<Version, WriteError> {
        self.transact(|transaction| {
            for table in [statements::CREATE_FENCES_TABLE, statements::CREATE_REJECTED_TABLE] {
                transaction.execute(table, []).map_err(failed)?;
            }
            let mut begin =
                transaction.prepare_cached(&with_sqlite_placeholders(dialect::RAISE_FENCE)).map_err(failed)?;
            let [store, partition, ring, epoch] = fence.parameters();
            let parameters = params![store, partition, ring, epoch, fence.table];
            let found = begin.query_row(parameters, |row| Ok((row.get(0)?, row.get(1)?))).optional();
            match found.map_err(failed)? {
                Some((epoch, sequence)) => parse_version(epoch, sequence),
                None => Err(fencing_error(transaction, fence)),
            }
        })
    }

    /// Implements `Writer::write`: writes `rows` and records `last_version` in one transaction, unless this owner has
    /// been fenced. `is_json_configured` makes the value column hold JSON, whatever its declared type.
    pub(in crate::sql) fn write(
        &self,
        fence: &StoreFence<'_>,
        statements: &RowStatements,
        is_json_configured: bool,
        rows: &[RowChange],
        last_version: Version,
    ) -> Result<(), WriteError> {
        let mut pooled = self.connection().map_err(failed)?;
        let transaction = lock_for_writing(&mut pooled.connection)?;
        for (sql, parameters) in fence.guards(last_version) {
            let mut guard = transaction.prepare_cached(&with_sqlite_placeholders(sql)).map_err(failed)?;
            if guard.execute(params_from_iter(parameters)).map_err(failed)? == 0 {
                return Err(fencing_error(&transaction, fence));
            }
        }
        let table = TableWriter::new(&transaction, statements, is_json_configured)?;
        table.write_all(&transaction, rows)?;
        for RowChange { key, .. } in rows {
            // This write supersedes any rejected write recorded for the key.
            let mut delete_rejected =
                transaction.prepare_cached(&with_sqlite_placeholders(statements::DELETE_REJECTED)).map_err(failed)?;
            delete_rejected.execute([fence.store, &format!("{}{key}", fence.prefix)]).map_err(failed)?;
        }
        match transaction.commit() {
            Ok(()) => {
                self.release(pooled);
                Ok(())
            }
            // Foreign keys are the only constraints that SQLite can defer.
            Err(error) if is_foreign_key_violation(&error) => {
                let number = table.find_deferred_violation(&mut pooled.connection, rows)?;
                Err(WriteError::NotYet { number, reason: error.to_string() })
            }
            Err(error) => Err(failed(error)),
        }
    }

    /// Checks that the query compiles and has exactly one parameter. A configuration error is `CheckError::Wrong`, and
    /// a failure that may be transient is `CheckError::Away`.
    pub(in crate::sql) fn check(&self, sql: &str) -> Result<(), CheckError> {
        let FileConnection { connection, .. } =
            self.connection().map_err(|error| CheckError::Wrong(error.to_string()))?;
        let checked = connection.prepare(sql).map(|statement| statement.parameter_count());
        match checked {
            Ok(1) => Ok(()),
            Ok(count) => Err(CheckError::Wrong(format!(
                "the query has {count} parameters; it needs exactly one, $1, for the key"
            ))),
            Err(error) if is_permanent(&error) => Err(CheckError::Wrong(error.to_string())),
            Err(error) => Err(CheckError::Away(error.to_string())),
        }
    }

    /// Records a rejected write. `row` holds the parameters of `RECORD_REJECTED`.
    pub(in crate::sql) fn record_rejected(&self, row: &[Option<String>]) -> Result<(), WriteError> {
        self.transact(|transaction| {
            transaction
                .execute(&with_sqlite_placeholders(dialect::RECORD_REJECTED), params_from_iter(row))
                .map_err(failed)?;
            Ok(())
        })
    }

    pub(in crate::sql) fn list_rejected(&self, store: &str) -> Result<Vec<RejectedWrite>, WriteError> {
        self.transact(|transaction| {
            transaction.execute(statements::CREATE_REJECTED_TABLE, []).map_err(failed)?;
            let mut list = transaction.prepare(&with_sqlite_placeholders(statements::LIST_REJECTED)).map_err(failed)?;
            let row = |row: &Row<'_>| {
                let listed = RefusedRow { key: row.get(0)?, value: row.get(1)?, reason: row.get(2)?, at: row.get(3)? };
                Ok(RejectedWrite { row: listed, version: row.get(4)? })
            };
            let rows = list.query_map([store], row).map_err(failed)?;
            rows.collect::<Result<_, _>>().map_err(failed)
        })
    }

    pub(in crate::sql) fn delete_rejected(&self, store: &str, key: &str) -> Result<(), WriteError> {
        self.transact(|transaction| {
            transaction
                .execute(&with_sqlite_placeholders(statements::DELETE_REJECTED), [store, key])
                .map_err(failed)?;
            Ok(())
        })
    }

    pub(in crate::sql) fn first_column(&self, query: &str) -> Result<Vec<String>, BoxError> {
        let FileConnection { connection, .. } = self.connection()?;
        let mut statement = connection.prepare(query)?;
        let mut rows = statement.query([])?;
        let mut found = Vec::new();
        while let Some(row) = rows.next()? {
            match column_value(row.get_ref(0)?, false)? {
                ColumnValue::Json(text) if text == "null" => {}
                ColumnValue::Json(text) | ColumnValue::Text(text) => found.push(text),
                ColumnValue::Bytes(bytes) => found.push(String::from_utf8(bytes)?),
            }
        }
        Ok(found)
    }

    /// Transfers the table to `ring`, and returns the number of partitions transferred.
    pub(in crate::sql) fn adopt(&self, table: &str, ring: &str) -> Result<u64, WriteError> {
        self.transact(|transaction| {
            transaction.execute(statements::CREATE_FENCES_TABLE, []).map_err(failed)?;
            Ok(transaction.execute(&with_sqlite_placeholders(dialect::ADOPT), [table, ring]).map_err(failed)? as u64)
        })
    }

    /// Returns a connection to the pool, or closes it if the pool is full.
    fn release(&self, connection: FileConnection) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < self.max_idle {
            idle.push(connection);
        }
    }
}

/// Whether the error would recur for the same row. Errors of the database file may be transient.
fn is_permanent(error: &rusqlite::Error) -> bool {
    let transient = [
        ErrorCode::DatabaseBusy,
        ErrorCode::DatabaseLocked,
        ErrorCode::OutOfMemory,
        ErrorCode::ReadOnly,
        ErrorCode::OperationInterrupted,
        ErrorCode::OperationAborted,
        ErrorCode::SystemIoFailure,
        ErrorCode::DatabaseCorrupt,
        ErrorCode::DiskFull,
        ErrorCode::CannotOpen,
        ErrorCode::FileLockingProtocolFailed,
        ErrorCode::SchemaChanged,
        ErrorCode::NotADatabase,
    ];
    // An error that points to a place in the SQL has its own variant.
    matches!(error, rusqlite::Error::SqlInputError { .. })
        || error.sqlite_error_code().is_some_and(|code| !transient.contains(&code))
}

fn is_foreign_key_violation(error: &rusqlite::Error) -> bool {
    // `ON DELETE RESTRICT` has the extended code of a trigger, so only the message identifies all violations.
    error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
        && error.to_string().starts_with("FOREIGN KEY constraint failed")
}

/// Classifies the error of the row at index `number` of the batch.
fn row_error(number: usize, error: rusqlite::Error) -> WriteError {
    let reason = error.to_string();
    // A migration may be in progress. These errors have the same code as those of a row's expressions.
    let is_schema_error = error.sqlite_error_code().is_none_or(|code| code == ErrorCode::Unknown)
        && ["no such table", "no such column", "has no column named"].iter().any(|text| reason.contains(text));
    if is_foreign_key_violation(&error) {
        WriteError::NotYet { number, reason }
    } else if is_permanent(&error) && !is_schema_error {
        WriteError::Refused { number, reason }
    } else {
        failed(error)
    }
}

/// Returns the database file, and the name by which SQLite opens it with the options that follow a `?`.
fn file_and_name(path: &Path) -> (&Path, PathBuf) {
    let options = path.to_str().and_then(|path| path.split_once('?'));
    // SQLite parses a `file:` name itself, and a file's name may contain `?`.
    let Some((file, options)) = options.filter(|(file, _)| !file.starts_with("file:") && !path.exists()) else {
        return (path, path.to_owned());
    };
    // A new file would lack the table, so it is not created even with `mode=rwc`.
    let options: Vec<&str> = options.split('&').filter(|option| *option != "mode=rwc").collect();
    let escaped = file.replace('%', "%25").replace('#', "%23");
    (Path::new(file), format!("file:{escaped}?{}", options.join("&")).into())
}

/// Begins a transaction with the write lock, because upgrading a read transaction can fail.
fn lock_for_writing(connection: &mut Connection) -> Result<Transaction<'_>, WriteError> {
    connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(failed)
}

fn failed(error: impl Into<BoxError>) -> WriteError {
    WriteError::Failed(error.into())
}

/// Converts `$1` placeholders to SQLite's `?1`. Leaves quoted names alone, because they may contain `$`.
fn with_sqlite_placeholders(statement: &str) -> String {
    let mut is_quoted = false;
    let convert = |c: char| {
        is_quoted ^= c == '"';
        if c == '$' && !is_quoted { '?' } else { c }
    };
    statement.chars().map(convert).collect()
}

/// Writes rows to the application's table.
struct TableWriter<'a> {
    statements: &'a RowStatements,
    /// Whether the value column holds JSON.
    is_json: bool,
    /// Whether the value column is declared as JSON, in a way that makes SQLite convert text to numbers.
    is_numeric_json: bool,
}

impl<'a> TableWriter<'a> {
    fn new(
        connection: &Connection,
        statements: &'a RowStatements,
        is_json_configured: bool,
    ) -> Result<Self, WriteError> {
        let probe = connection.prepare_cached(&statements.probe_type).map_err(failed)?;
        let declared = probe.columns().next().and_then(|column| column.decl_type().map(str::to_ascii_uppercase));
        let is_json_declared = is_json_type(declared.as_deref());
        let keeps_text = declared
            .is_some_and(|declared| ["CHAR", "CLOB", "TEXT", "BLOB"].iter().any(|name| declared.contains(name)));
        let (is_json, is_numeric_json) = (is_json_configured || is_json_declared, is_json_declared && !keeps_text);
        Ok(Self { statements, is_json, is_numeric_json })
    }

    fn write_all(&self, connection: &Connection, rows: &[RowChange]) -> Result<(), WriteError> {
        for (number, RowChange { key, value }) in rows.iter().enumerate() {
            let rejected = |reason: String| WriteError::Refused { number, reason };
            let stored_key = match value {
                Some(value) => self.store(connection, key, self.encode(value.clone()).map_err(rejected)?),
                None => query_key(connection, &self.statements.delete, &[key]),
            };
            match stored_key.map_err(|error| row_error(number, error))? {
                Some(stored_key) if stored_key != *key => {
                    return Err(rejected(format!("the table stores the key as '{stored_key}', not '{key}'")));
                }
                None if value.is_some() => {
                    return Err(rejected("the table ignored the row (ON CONFLICT IGNORE, or a trigger)".to_owned()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn encode(&self, value: ColumnValue) -> Result<SqlValue, String> {
        Ok(match value {
            ColumnValue::Bytes(bytes) => SqlValue::Blob(bytes),
            // SQLite would round the text to a floating-point number, but never converts a blob.
            ColumnValue::Json(text) if self.is_numeric_json && is_long_number(text.as_bytes()) => {
                SqlValue::Blob(text.into())
            }
            value if self.is_json => SqlValue::Text(value.into_json()?),
            ColumnValue::Json(text) if text.trim() == "null" => SqlValue::Null,
            value => SqlValue::Text(value.into_text()?),
        })
    }

    /// Updates or inserts a row. Returns the key as the table stores it, or `None` if the table ignored the row.
    fn store(&self, connection: &Connection, key: &str, value: SqlValue) -> Result<Option<String>, rusqlite::Error> {
        // Update first, because an upsert would have to supply every other `NOT NULL` column.
        let upsert = |value: &SqlValue| match query_key(connection, &self.statements.update, &[&key, value])? {
            None => query_key(connection, &self.statements.insert, &[&key, value]),
            stored_key => Ok(stored_key),
        };
        let stored_key = upsert(&value);
        let fallback = match (stored_key.as_ref().err().and_then(rusqlite::Error::sqlite_extended_error_code), value) {
            // The blob column of a `STRICT` table takes no text.
            (Some(ffi::SQLITE_CONSTRAINT_DATATYPE), SqlValue::Text(text)) => SqlValue::Blob(text.into()),
            (Some(ffi::SQLITE_CONSTRAINT_NOTNULL), SqlValue::Null) => SqlValue::Text("null".to_owned()),
            _ => return stored_key,
        };
        // `ON CONFLICT ROLLBACK` has ended the transaction, so another statement would bypass the fence.
        if connection.is_autocommit() { stored_key } else { upsert(&fallback).or(stored_key) }
    }

    /// Returns the index of a row that causes a deferred foreign key violation which the later rows do not resolve.
    /// SQLite does not name the row, so this bisects the batch in a transaction that is rolled back.
    fn find_deferred_violation(&self, connection: &mut Connection, rows: &[RowChange]) -> Result<usize, WriteError> {
        if rows.len() <= 1 {
            return Ok(0);
        }
        let mut transaction = lock_for_writing(connection)?;
        let mut violations_after = |count: usize| {
            let savepoint = transaction.savepoint().map_err(failed)?;
            self.write_all(&savepoint, &rows[..count])?;
            count_violations(&savepoint).map_err(failed)
        };
        let (before, after) = (violations_after(0)?, violations_after(rows.len())?);
        // Other programs may have left violations, because SQLite does not enforce foreign keys by default.
        let Some((violation, _)) = after.iter().find(|(violation, count)| Some(*count) > before.get(violation)) else {
            // Either another writer has just added the parent, or a row that was already in violation was changed.
            return Ok(rows.len() - 1);
        };
        let (mut valid, mut invalid) = (0, rows.len());
        while invalid - valid > 1 {
            let middle = usize::midpoint(valid, invalid);
            if violations_after(middle)?.get(violation) > before.get(violation) {
                invalid = middle;
            } else {
                valid = middle;
            }
        }
        Ok(valid)
    }
}

/// A row that violates a foreign key.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Violation {
    table: String,
    /// `None` for all rows of a `WITHOUT ROWID` table, which is why violations are counted.
    row_id: Option<i64>,
    foreign_key_id: i64,
}

fn count_violations(connection: &Connection) -> Result<BTreeMap<Violation, usize>, rusqlite::Error> {
    let mut statement = connection.prepare(dialect::LIST_DEFERRED_VIOLATIONS)?;
    let (mut rows, mut counts) = (statement.query([])?, BTreeMap::new());
    while let Some(row) = rows.next()? {
        *counts
            .entry(Violation { table: row.get(0)?, row_id: row.get(1)?, foreign_key_id: row.get(2)? })
            .or_default() += 1;
    }
    Ok(counts)
}

/// Runs a statement that returns the stored key of the rows that it changes.
fn query_key(connection: &Connection, sql: &str, parameters: &[&dyn ToSql]) -> Result<Option<String>, rusqlite::Error> {
    let mut statement = connection.prepare_cached(&with_sqlite_placeholders(sql))?;
    // Run the statement to its end, because an error may follow its rows.
    let keys = statement.query_map(parameters, |row| row.get(0))?.collect::<Result<Vec<String>, _>>()?;
    Ok(keys.into_iter().next())
}

/// Whether the text is a JSON number that neither an integer nor a floating-point number holds.
fn is_long_number(text: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(text.trim_ascii()) else { return false };
    let is_number =
        text.starts_with(|c: char| c == '-' || c.is_ascii_digit()) && serde_json::from_str::<IgnoredAny>(text).is_ok();
    let significant_digits = |number: &str| {
        let mantissa = number.chars().take_while(|c| !matches!(c, 'e' | 'E'));
        mantissa.filter(char::is_ascii_digit).collect::<String>().trim_matches('0').to_owned()
    };
    let is_exact = |real: f64| significant_digits(&format!("{real:e}")) == significant_digits(text);
    is_number && text.parse::<i64>().is_err() && !text.parse().is_ok_and(is_exact)
}

/// Finds out why the fencing token was not accepted.
fn fencing_error(transaction: &Transaction<'_>, fence: &StoreFence<'_>) -> WriteError {
    let [_, _, ring, _] = fence.parameters();
    match transaction
        .query_row(&with_sqlite_placeholders(dialect::FIND_OTHER_RING), [fence.table, &ring], |row| row.get(0))
        .optional()
    {
        Ok(ring) => fence.fencing_error(ring),
        Err(error) => failed(error),
    }
}

fn parse_version(epoch: String, sequence: String) -> Result<Version, WriteError> {
    let number = |text: String| text.parse::<u64>().map_err(failed);
    Ok(Version { epoch: Epoch::new(number(epoch)?), sequence: number(sequence)? })
}

fn is_json_type(declared: Option<&str>) -> bool {
    declared.is_some_and(|declared| declared.to_ascii_uppercase().contains("JSON"))
}

/// Whether a column is declared as JSON. Takes a row, because a cached statement sees the current schema only once it
/// has run.
fn is_json_column(row: &Row<'_>, column: usize) -> bool {
    row.as_ref().columns().nth(column).is_some_and(|column| is_json_type(column.decl_type()))
}

/// Converts a single column to a value.
fn column_value(value: ValueRef<'_>, is_json: bool) -> Result<ColumnValue, BoxError> {
    Ok(match value {
        ValueRef::Blob(bytes) if !(is_json && is_long_number(bytes)) => ColumnValue::Bytes(bytes.to_vec()),
        ValueRef::Text(text) if !is_json => ColumnValue::Text(std::str::from_utf8(text)?.to_owned()),
        value => ColumnValue::Json(to_json(value, is_json)?),
    })
}

/// Builds a JSON object of the columns in order, except the first, which the query adds to return the stored key.
fn row_as_object(row: &Row<'_>) -> Result<ColumnValue, BoxError> {
    let names: Vec<String> = row.as_ref().column_names().map(str::to_owned).collect();
    let field = |(column, name): (usize, &String)| {
        Ok::<_, BoxError>(format!(
            "{}:{}",
            serde_json::to_string(name)?,
            to_json(row.get_ref(column)?, is_json_column(row, column))?
        ))
    };
    let fields: Result<Vec<String>, _> = names.iter().enumerate().skip(1).map(field).collect();
    Ok(ColumnValue::Json(format!("{{{}}}", fields?.join(","))))
}

/// Converts a value to JSON text. Valid JSON is kept verbatim, because parsing could lose numeric precision.
fn to_json(value: ValueRef<'_>, is_json: bool) -> Result<String, BoxError> {
    let text = match value {
        ValueRef::Text(text) if is_json && serde_json::from_slice::<IgnoredAny>(text).is_ok() => {
            return Ok(std::str::from_utf8(text)?.to_owned());
        }
        ValueRef::Blob(bytes) if is_json && is_long_number(bytes) => return Ok(std::str::from_utf8(bytes)?.to_owned()),
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) => number.into(),
        // Text that is not JSON becomes a JSON string.
        ValueRef::Text(text) => std::str::from_utf8(text)?.into(),
        ValueRef::Blob(bytes) => STANDARD.encode(bytes).into(),
    };
    Ok(text.to_string())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cache::WriteFence;
    use crate::sql::model::Rows;
    use crate::types::PartitionId;

    fn database() -> (tempfile::TempDir, Sqlite) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.db");
        Connection::open(&path)
            .unwrap()
            .execute_batch(
                "create table product (id integer primary key, name text, price real, about json, photo blob, \"Order\" text);
                 insert into product values (7, 'Grüße \"7\"', 12.5, '{\"a\":[1,null]}', x'00ff', 'x'), (8, null, 3, null, null, null);",
            )
            .unwrap();
        (folder, Sqlite::new(path, 1))
    }

    fn find(sqlite: &Sqlite, rows: &Rows, keys: &[&str]) -> Vec<Option<ColumnValue>> {
        let keys: Vec<String> = keys.iter().map(|key| (*key).to_owned()).collect();
        sqlite.find(&rows.for_sqlite().unwrap(), &keys, rows.is_whole_row()).unwrap()
    }

    #[test]
    fn a_row_loads_as_an_ordered_object_and_a_column_keeps_its_type() {
        let (_folder, sqlite) = database();
        let row = r#"{"id":7,"name":"Grüße \"7\"","price":12.5,"about":{"a":[1,null]},"photo":"AP8=","Order":"x"}"#;
        let whole_row = Rows::of_table("product", "id");
        assert_eq!(find(&sqlite, &whole_row, &["9", "7", "x"]), [None, Some(ColumnValue::Json(row.to_owned())), None]);
        for (column, key, expected) in [
            ("name", "7", ColumnValue::Text("Grüße \"7\"".to_owned())),
            ("price", "7", ColumnValue::Json("12.5".to_owned())),
            ("about", "7", ColumnValue::Json(r#"{"a":[1,null]}"#.to_owned())),
            ("photo", "7", ColumnValue::Bytes(vec![0, 255])),
            ("\"Order\"", "7", ColumnValue::Text("x".to_owned())),
            ("name", "8", ColumnValue::Json("null".to_owned())),
        ] {
            assert_eq!(find(&sqlite, &whole_row.clone().value(column), &[key]), [Some(expected)], "{column}");
        }
        let query = Rows::of_query("select name, price * 2 as twice from product where id = $1;");
        let twice = ColumnValue::Json(r#"{"name":"Grüße \"7\"","twice":25.0}"#.to_owned());
        assert_eq!(find(&sqlite, &query, &["7", "7"]), [Some(twice.clone()), Some(twice)]);
    }

    #[test]
    fn a_missing_file_table_or_column_is_reported_and_not_created() {
        let (folder, sqlite) = database();
        let error_of = |sqlite: &Sqlite, rows: Rows| {
            sqlite.find(&rows.for_sqlite().unwrap(), &["7".to_owned()], rows.is_whole_row()).unwrap_err().to_string()
        };
        assert!(error_of(&sqlite, Rows::of_table("produkt", "id")).contains("produkt"));
        assert!(error_of(&sqlite, Rows::of_table("product", "id").value("nam")).contains("nam"));
        let other = folder.path().join("other.db");
        assert!(error_of(&Sqlite::new(other.clone(), 1), Rows::of_table("product", "id")).contains("other.db"));
        assert!(!other.exists());
    }

    /// A table that an owner has begun to write.
    struct Fixture {
        _folder: tempfile::TempDir,
        other_program: Connection,
        sqlite: Sqlite,
        rows: Rows,
    }

    fn fence(table: &str, ring: u128, epoch: u64) -> StoreFence<'_> {
        let (ring, partition) = (uuid::Uuid::from_u128(ring), PartitionId::new(0));
        let fence = WriteFence { ring, partition, epoch: Epoch::new(epoch) };
        StoreFence { store: table, table, prefix: "", fence, retried: None }
    }

    impl Fixture {
        fn new(schema: &str) -> Self {
            Self::with_rows(schema, Rows::of_table("t", "k").value("v"))
        }

        fn with_rows(schema: &str, rows: Rows) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let path = folder.path().join("shop.db");
            let other_program = Connection::open(&path).unwrap();
            other_program.execute_batch(&format!("pragma foreign_keys = off; {schema}")).unwrap();
            let sqlite = Sqlite::new(path, 1);
            sqlite.begin(&fence(rows.table(), 1, 1)).unwrap();
            Self { _folder: folder, other_program, sqlite, rows }
        }

        /// Writes JSON values.
        fn write(&self, rows: &[(&str, Option<&str>)]) -> Result<(), WriteError> {
            self.write_as(&fence(self.rows.table(), 1, 1), rows)
        }

        fn write_as(&self, fence: &StoreFence<'_>, rows: &[(&str, Option<&str>)]) -> Result<(), WriteError> {
            let change =
                |(key, value): &(&str, Option<&str>)| RowChange { key: (*key).to_owned(), value: value.map(json) };
            let rows: Vec<_> = rows.iter().map(change).collect();
            self.sqlite.write(fence, &self.rows.for_writing().unwrap(), false, &rows, Version::default())
        }

        fn read(&self, key: &str) -> Option<ColumnValue> {
            find(&self.sqlite, &self.rows, &[key]).remove(0)
        }

        /// Records a rejected deletion of the key `a`, as the owner with `epoch`.
        fn reject(&self, version: &str, epoch: u64) {
            let [store, partition, ring, epoch] = fence("t", 1, epoch).parameters().map(Some);
            let [key, version, reason, at] = ["a", version, "no", "now"].map(|text| Some(text.to_owned()));
            self.sqlite.record_rejected(&[store, key, version, None, reason, at, partition, ring, epoch]).unwrap();
        }
    }

    fn json(text: &str) -> ColumnValue {
        ColumnValue::Json(text.to_owned())
    }

    #[test]
    fn a_table_with_dollar_signs_and_quotes_in_its_names_can_be_written() {
        let rows = Rows::of_table("t$1", "k$").value(r#""a""$2""#);
        let table = Fixture::with_rows(r#"create table "t$1" ("k$" text primary key, "a""$2" int)"#, rows);
        // An insert, an update and a delete.
        for value in [Some("1"), Some("2"), None] {
            table.write(&[("7", value)]).unwrap();
            assert_eq!(table.read("7"), value.map(json));
        }
    }

    #[test]
    fn a_missing_parent_is_attributed_to_its_row_whenever_it_is_checked() {
        for (timing, options) in
            [("", ""), ("deferrable initially deferred", ""), ("deferrable initially deferred", "without rowid")]
        {
            let table = Fixture::new(&format!(
                "create table parent (id integer primary key); insert into parent values (1);
                 create table t (k text primary key, v int references parent {timing}) {options};
                 insert into t values ('orphan', 9);"
            ));
            for bad in 0..5 {
                let mut rows = ["a", "b", "c", "d", "e"].map(|key| (key, Some("1")));
                rows[bad].1 = Some("2");
                let result = table.write(&rows);
                assert!(matches!(result, Err(WriteError::NotYet { number, .. }) if number == bad), "{bad}: {result:?}");
                assert_eq!(table.read("a"), None);
            }
            table.other_program.execute_batch("insert into parent values (2)").unwrap();
            table.write(&[("a", Some("1")), ("b", Some("2"))]).unwrap();
            assert_eq!(table.read("b"), Some(json("2")));
        }
    }

    #[test]
    fn a_child_whose_parent_follows_in_the_batch_is_not_blamed() {
        let table =
            Fixture::new("create table t (k int primary key, v int references t deferrable initially deferred)");
        let result = table.write(&[("1", Some("4")), ("2", Some("2")), ("3", Some("9")), ("4", Some("4"))]);
        assert!(matches!(result, Err(WriteError::NotYet { number: 2, .. })), "{result:?}");
    }

    #[test]
    fn a_missing_table_or_column_is_retried_but_a_failing_expression_is_rejected() {
        let table = Fixture::new("create table t (k text primary key, v int check (abs(v) >= 0))");
        for (rename, restore) in
            [("to u", "u rename to t"), ("v to w", "t rename w to v"), ("k to j", "t rename j to k")]
        {
            table.write(&[("a", Some("1"))]).unwrap();
            table.other_program.execute_batch(&format!("alter table t rename {rename}")).unwrap();
            // The first attempt has cached statements, and the others have a new connection.
            for value in [Some("2"), Some("2"), None] {
                let result = table.write(&[("a", value)]);
                assert!(matches!(result, Err(WriteError::Failed(_))), "{rename}: {result:?}");
            }
            table.other_program.execute_batch(&format!("alter table {restore}")).unwrap();
        }
        let overflow = table.write(&[("a", Some("-9223372036854775808"))]);
        assert!(matches!(overflow, Err(WriteError::Refused { .. })), "{overflow:?}");
    }

    #[test]
    fn a_row_that_the_table_ignores_is_rejected() {
        let table = Fixture::new("create table t (k text primary key, v int unique on conflict ignore)");
        table.write(&[("a", Some("1")), ("b", Some("2"))]).unwrap();
        for key in ["b", "c"] {
            let result = table.write(&[("x", None), (key, Some("1"))]);
            assert!(matches!(result, Err(WriteError::Refused { number: 1, .. })), "{key}: {result:?}");
        }
    }

    #[test]
    fn values_are_read_as_they_were_written() {
        let table = Fixture::new("create table t (k text primary key, v json)");
        for value in ["12345678901234567890123", "0.12345678901234567890123", "1e999", "1e-999", "7", "0.5", "null"] {
            table.write(&[("a", Some(value))]).unwrap();
            assert_eq!(table.read("a"), Some(json(value)));
            let row = find(&table.sqlite, &Rows::of_table("t", "k"), &["a"]);
            assert_eq!(row, [Some(json(&format!(r#"{{"k":"a","v":{value}}}"#)))]);
        }
        for (schema, value, expected) in [
            ("(k text primary key, v int)", "null", json("null")),
            ("(k text primary key, v text not null)", "null", ColumnValue::Text("null".to_owned())),
            ("(k text primary key, v blob) strict", "[1]", ColumnValue::Bytes(b"[1]".to_vec())),
        ] {
            let table = Fixture::new(&format!("create table t {schema}"));
            table.write(&[("a", Some(value))]).unwrap();
            assert_eq!(table.read("a"), Some(expected), "{schema}");
        }
    }

    #[test]
    fn a_key_column_without_a_type_matches_integers() {
        let table = Fixture::new("create table t (k primary key, v int); insert into t values (7, 1), (0, 1)");
        assert_eq!([table.read("7"), table.read("07"), table.read("x")], [Some(json("1")), None, None]);
        table.write(&[("7", None), ("x", Some("2"))]).unwrap();
        assert_eq!([table.read("7"), table.read("0"), table.read("x")], [None, Some(json("1")), Some(json("2"))]);
    }

    #[test]
    fn a_second_ring_is_refused_however_it_spells_the_table() {
        let table = Fixture::new("create table t (k, v)");
        for name in ["t", "T", "\"t\"", "main.t"] {
            assert!(matches!(table.sqlite.begin(&fence(name, 2, 1)), Err(WriteError::Foreign(_))), "{name}");
        }
        table.sqlite.begin(&fence("other", 2, 1)).unwrap();
        assert_eq!(table.sqlite.adopt("main.t", &uuid::Uuid::from_u128(2).to_string()).unwrap(), 1);
        assert!(matches!(table.write(&[("a", None)]), Err(WriteError::Foreign(_))));
    }

    #[test]
    fn a_retry_does_not_replace_a_write_that_arrived_after_the_listing() {
        let table = Fixture::new("create table t (k text primary key, v int)");
        let retry = |version| {
            table.write_as(&StoreFence { retried: Some(["a", version]), ..fence("t", 1, 0) }, &[("a", Some("1"))])
        };
        for later in [Some("2"), None] {
            table.reject("1.1", 1);
            table.write(&[("a", later)]).unwrap();
            assert!(matches!(retry("1.1"), Err(WriteError::Over)));
            assert_eq!(table.read("a"), later.map(json));
        }
        table.reject("1.2", 1);
        assert!(matches!(retry("1.1"), Err(WriteError::Over)));
        retry("1.2").unwrap();
        assert_eq!(table.read("a"), Some(json("1")));
        // A former owner's rejection may be older than the row.
        table.sqlite.begin(&fence("t", 1, 2)).unwrap();
        table.reject("1.3", 1);
        assert_eq!(table.sqlite.list_rejected("t").unwrap(), []);
    }

    #[test]
    fn a_file_that_is_replaced_by_renaming_is_opened_again() {
        let ((folder, sqlite), (other, _)) = (database(), database());
        let (rows, replacement) = (Rows::of_table("product", "id").value("price"), other.path().join("shop.db"));
        assert_eq!(find(&sqlite, &rows, &["7"]), [Some(json("12.5"))]);
        Connection::open(&replacement).unwrap().execute_batch("update product set price = 1.5").unwrap();
        std::fs::rename(replacement, folder.path().join("shop.db")).unwrap();
        assert_eq!(find(&sqlite, &rows, &["7"]), [Some(json("1.5"))]);
    }

    #[test]
    fn options_are_not_part_of_the_file_name() {
        let (folder, _) = database();
        for name in ["shop.db?mode=rwc", "shop.db?mode=ro&cache=private"] {
            let sqlite = Sqlite::new(folder.path().join(name), 1);
            assert_eq!(find(&sqlite, &Rows::of_table("product", "id").value("price"), &["7"]), [Some(json("12.5"))]);
        }
    }

    #[test]
    fn a_syntax_error_or_unknown_column_is_a_configuration_error() {
        let (_folder, sqlite) = database();
        for rows in [Rows::of_query("select from where $1"), Rows::of_table("product", "id").value("nam")] {
            assert!(matches!(sqlite.check(&rows.for_sqlite().unwrap()), Err(CheckError::Wrong(_))), "{rows:?}");
        }
    }
}
