//! Writes a batch of rows to the application's table, and finds the row that a failure belongs to.

use std::collections::BTreeMap;

use rusqlite::types::{ToSql, Value as SqlValue};
use rusqlite::{Connection, ffi};

use super::columns::{is_json_type, is_long_number};
use super::connections::lock_for_writing;
use super::errors::{failed, row_error};
use crate::cache::WriteError;
use crate::sql::model::statements::{RowStatements, sqlite as dialect};
use crate::sql::model::{ColumnValue, RowChange};

/// Writes rows to the application's table.
pub(super) struct TableWriter<'a> {
    statements: &'a RowStatements,
    /// Whether the value column holds JSON.
    is_json: bool,
    /// Whether the value column is declared as JSON, in a way that makes SQLite convert text to numbers.
    is_numeric_json: bool,
}

impl<'a> TableWriter<'a> {
    pub(super) fn new(
        connection: &Connection,
        statements: &'a RowStatements,
        is_json_configured: bool,
    ) -> Result<Self, WriteError> {
        let probe = connection.prepare_cached(&statements.probe_type).map_err(failed)?;
        let declared = probe.columns().next().and_then(|column| column.decl_type().map(str::to_ascii_uppercase));
        let is_json_declared = is_json_type(declared.as_deref());
        let keeps_text = declared
            .is_some_and(|declared| ["CHAR", "CLOB", "TEXT", "BLOB"].iter().any(|name| declared.contains(name)));
        let is_json = is_json_configured || is_json_declared;
        let is_numeric_json = is_json_declared && !keeps_text;

        Ok(Self { statements, is_json, is_numeric_json })
    }

    pub(super) fn write_all(&self, connection: &Connection, rows: &[RowChange]) -> Result<(), WriteError> {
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
    pub(super) fn find_deferred_violation(
        &self,
        connection: &mut Connection,
        rows: &[RowChange],
    ) -> Result<usize, WriteError> {
        if rows.len() <= 1 {
            return Ok(0);
        }

        let mut transaction = lock_for_writing(connection)?;
        let mut violations_after = |count: usize| {
            let savepoint = transaction.savepoint().map_err(failed)?;
            self.write_all(&savepoint, &rows[..count])?;
            count_violations(&savepoint).map_err(failed)
        };

        let before = violations_after(0)?;
        let after = violations_after(rows.len())?;

        // Other programs may have left violations, because SQLite does not enforce foreign keys by default.
        let Some((violation, _)) = after.iter().find(|(violation, count)| Some(*count) > before.get(violation)) else {
            // Either another writer has just added the parent, or a row that was already in violation was changed.
            return Ok(rows.len() - 1);
        };

        let mut valid = 0;
        let mut invalid = rows.len();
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
    let mut rows = statement.query([])?;
    let mut counts = BTreeMap::new();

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

/// Converts `$1` placeholders to SQLite's `?1`. Leaves quoted names alone, because they may contain `$`.
pub(super) fn with_sqlite_placeholders(statement: &str) -> String {
    let mut is_quoted = false;
    let convert = |c: char| {
        is_quoted ^= c == '"';
        if c == '$' && !is_quoted { '?' } else { c }
    };

    statement.chars().map(convert).collect()
}
