//! Reads and writes the rows of a SQLite file. All calls block, and must run on a blocking thread.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rusqlite::types::{ToSql, Value as SqlValue, ValueRef};
use rusqlite::{Connection, ErrorCode, OpenFlags, OptionalExtension, Row, Transaction, TransactionBehavior, params};
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::cache::WriteError;
use crate::service::BoxError;
use crate::sql::model::statements::{self, RowStatements};
use crate::sql::model::{CheckError, ColumnValue, RefusedRow, RowChange, StoreFence};
use crate::types::{Epoch, Version};

/// How long to wait for another program's write lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// A database file and its idle connections.
pub(in crate::sql) struct Sqlite {
    path: PathBuf,
    idle: Mutex<Vec<Connection>>,
    max_idle: usize,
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
        let connection = self.connection()?;
        let found = {
            let mut statement = connection.prepare_cached(sql)?;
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
        self.release(connection);
        Ok(found)
    }

    /// Takes an idle connection, or opens one.
    fn connection(&self) -> Result<Connection, BoxError> {
        if let Some(idle) = self.idle.lock().unwrap_or_else(PoisonError::into_inner).pop() {
            return Ok(idle);
        }
        // No `CREATE` flag, so that a mistyped path does not create an empty database.
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags(&self.path, flags)
            .map_err(|error| format!("{}: {error}", self.path.display()))?;
        connection.busy_timeout(BUSY_TIMEOUT)?;
        Ok(connection)
    }

    /// Runs `work` in one transaction on a pooled connection.
    fn transact<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T, WriteError>) -> Result<T, WriteError> {
        let mut connection = self.connection().map_err(failed)?;
        // Take the write lock at the start, because upgrading a read transaction can fail.
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(failed)?;
        let output = work(&transaction)?;
        transaction.commit().map_err(failed)?;
        self.release(connection);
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
                transaction.prepare_cached(&with_sqlite_placeholders(statements::RAISE_FENCE)).map_err(failed)?;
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
        rows: Vec<RowChange>,
        last_version: Version,
    ) -> Result<(), WriteError> {
        self.transact(|transaction| {
            let mut advance = transaction
                .prepare_cached(&with_sqlite_placeholders(statements::RECORD_WRITTEN_VERSION))
                .map_err(failed)?;
            let [store, partition, ring, epoch] = fence.parameters();
            let (written_epoch, written_sequence) =
                (last_version.epoch.get().to_string(), last_version.sequence.to_string());
            let advanced = advance.execute([store, partition, ring, epoch, written_epoch, written_sequence]);
            if advanced.map_err(failed)? == 0 {
                return Err(fencing_error(transaction, fence));
            }
            let is_json = is_json_configured || {
                let probe = transaction.prepare_cached(&statements.probe_type).map_err(failed)?;
                probe.columns().next().is_some_and(|column| is_json_type(column.decl_type()))
            };
            for (number, RowChange { key, value }) in rows.into_iter().enumerate() {
                let rejected = |reason: String| WriteError::Refused { number, reason };
                let value = value.map(|value| sql_value(value, is_json)).transpose().map_err(rejected)?;
                let cache_key = format!("{}{key}", fence.prefix);
                let stored_key = write_row(transaction, statements, &key, value.as_ref());
                match stored_key
                    .map_err(|error| if is_permanent(&error) { rejected(error.to_string()) } else { failed(error) })?
                {
                    Some(stored_key) if stored_key != key => {
                        return Err(rejected(format!("the table stores the key as '{stored_key}', not '{key}'")));
                    }
                    _ => {}
                }
                // This write supersedes any rejected write recorded for the key.
                let mut delete_rejected = transaction
                    .prepare_cached(&with_sqlite_placeholders(statements::DELETE_REJECTED))
                    .map_err(failed)?;
                delete_rejected.execute([fence.store, &cache_key]).map_err(failed)?;
            }
            Ok(())
        })
    }

    /// Checks that the query compiles and has exactly one parameter. A configuration error is `CheckError::Wrong`, and
    /// a failure that may be transient is `CheckError::Away`.
    pub(in crate::sql) fn check(&self, sql: &str) -> Result<(), CheckError> {
        let connection = self.connection().map_err(|error| CheckError::Wrong(error.to_string()))?;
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

    /// Records a rejected write. `row` holds the parameters of `RECORD_REJECTED`, in column order.
    pub(in crate::sql) fn record_rejected(&self, row: &[Option<String>; 6]) -> Result<(), WriteError> {
        self.transact(|transaction| {
            transaction
                .execute(&with_sqlite_placeholders(statements::RECORD_REJECTED), row.each_ref())
                .map_err(failed)?;
            Ok(())
        })
    }

    pub(in crate::sql) fn list_rejected(&self, store: &str) -> Result<Vec<RefusedRow>, WriteError> {
        self.transact(|transaction| {
            transaction.execute(statements::CREATE_REJECTED_TABLE, []).map_err(failed)?;
            let mut list = transaction.prepare(&with_sqlite_placeholders(statements::LIST_REJECTED)).map_err(failed)?;
            let row = |row: &Row<'_>| {
                Ok(RefusedRow { key: row.get(0)?, value: row.get(1)?, reason: row.get(2)?, at: row.get(3)? })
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
        let connection = self.connection()?;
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
            Ok(transaction.execute(&with_sqlite_placeholders(statements::ADOPT), [table, ring]).map_err(failed)? as u64)
        })
    }

    /// Returns a connection to the pool, or closes it if the pool is full.
    fn release(&self, connection: Connection) {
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
    error.sqlite_error_code().is_some_and(|code| !transient.contains(&code))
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

/// Writes or deletes a row. Returns the key as the table stores it, or `None` if there was no row to delete.
fn write_row(
    transaction: &Transaction<'_>,
    statements: &RowStatements,
    key: &str,
    value: Option<&SqlValue>,
) -> Result<Option<String>, rusqlite::Error> {
    let query_key = |sql: &str, parameters: &[&dyn ToSql]| {
        transaction.prepare_cached(&with_sqlite_placeholders(sql))?.query_row(parameters, |row| row.get(0)).optional()
    };
    let Some(value) = value else { return query_key(&statements.delete, &[&key]) };
    match query_key(&statements.update, &[&key, value])? {
        // Update first, because an upsert would have to supply every other `NOT NULL` column.
        None => query_key(&statements.insert, &[&key, value]),
        stored_key => Ok(stored_key),
    }
}

fn sql_value(value: ColumnValue, is_json: bool) -> Result<SqlValue, String> {
    Ok(match value {
        value @ ColumnValue::Bytes(_) => SqlValue::Blob(value.into_bytes()),
        value if is_json => SqlValue::Text(value.into_json()?),
        value => SqlValue::Text(value.into_text()?),
    })
}

/// Finds out why the fencing token was not accepted.
fn fencing_error(transaction: &Transaction<'_>, fence: &StoreFence<'_>) -> WriteError {
    let [_, _, ring, _] = fence.parameters();
    match transaction
        .query_row(&with_sqlite_placeholders(statements::FIND_OTHER_RING), [fence.table, &ring], |row| row.get(0))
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
        ValueRef::Blob(bytes) => ColumnValue::Bytes(bytes.to_vec()),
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
    use crate::sql::model::Rows;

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

    #[test]
    fn a_table_with_dollar_signs_in_its_names_can_be_written() {
        let mut connection = Connection::open_in_memory().unwrap();
        connection.execute(r#"create table "t$1" ("k$" text primary key, "$2" text)"#, []).unwrap();
        let statements = Rows::of_table("t$1", "k$").value(r#""$2""#).for_writing().unwrap();
        let transaction = connection.transaction().unwrap();
        // An insert, an update and a delete.
        for value in [Some("a"), Some("b"), None] {
            let sql_value = value.map(|text| SqlValue::Text(text.to_owned()));
            assert_eq!(write_row(&transaction, &statements, "7", sql_value.as_ref()).unwrap().as_deref(), Some("7"));
            let stored = transaction.query_row(r#"select "$2" from "t$1""#, [], |row| row.get::<_, String>(0));
            assert_eq!(stored.optional().unwrap().as_deref(), value);
        }
    }
}
