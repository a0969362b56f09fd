//! Reads and writes SQLite rows, and the tables of fences and rejected writes.

use std::path::PathBuf;

use rusqlite::{OptionalExtension, Row, Transaction, params, params_from_iter};

use super::batch::{TableWriter, with_sqlite_placeholders};
use super::columns::{column_value, is_json_column, row_as_object};
use super::connections::{ConnectionPool, FileConnection, lock_for_writing};
use super::errors::{failed, is_foreign_key_violation, is_permanent};
use crate::cache::WriteError;
use crate::service::BoxError;
use crate::sql::model::statements::{self, RowStatements, sqlite as dialect};
use crate::sql::model::{CheckError, ColumnValue, RefusedRow, RejectedWrite, RowChange, StoreFence};
use crate::types::{Epoch, Version};

pub(in crate::sql) struct Sqlite {
    pool: ConnectionPool,
}

impl Sqlite {
    pub(in crate::sql) fn new(path: PathBuf, max_idle: usize) -> Self {
        Self { pool: ConnectionPool::new(path, max_idle) }
    }

    /// Returns the first row for each key: all columns as a JSON object if `is_whole_row`, otherwise the value column.
    pub(in crate::sql) fn find(
        &self,
        sql: &str,
        keys: &[String],
        is_whole_row: bool,
    ) -> Result<Vec<Option<ColumnValue>>, BoxError> {
        let pooled = self.pool.acquire()?;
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

        self.pool.release(pooled);
        Ok(found)
    }

    /// Runs `work` in one transaction on a pooled connection.
    fn transact<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T, WriteError>) -> Result<T, WriteError> {
        let mut pooled = self.pool.acquire().map_err(failed)?;
        let transaction = lock_for_writing(&mut pooled.connection)?;
        let output = work(&transaction)?;

        transaction.commit().map_err(failed)?;
        self.pool.release(pooled);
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
        let mut pooled = self.pool.acquire().map_err(failed)?;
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
                self.pool.release(pooled);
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
            self.pool.acquire().map_err(|error| CheckError::Wrong(error.to_string()))?;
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

    /// Checks that the file is not read-only. SQLite opens such a file without an error.
    pub(in crate::sql) fn check_writes(&self) -> Result<(), CheckError> {
        let pooled = self.pool.acquire().map_err(|error| CheckError::Wrong(error.to_string()))?;
        match pooled.connection.is_readonly(rusqlite::MAIN_DB) {
            Ok(false) => Ok(()),
            Ok(true) => Err(CheckError::Wrong("the file is read-only; check its permissions and mode=ro".to_owned())),
            Err(error) => Err(CheckError::Away(error.to_string())),
        }
    }

    /// Records a rejected write. `row` holds the parameters of `RECORD_REJECTED`.
    pub(in crate::sql) fn record_rejected(&self, row: &[Option<String>]) -> Result<(), WriteError> {
        self.transact(|transaction| execute(transaction, dialect::RECORD_REJECTED, params_from_iter(row)).map(drop))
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
        self.transact(|transaction| execute(transaction, statements::DELETE_REJECTED, [store, key]).map(drop))
    }

    pub(in crate::sql) fn first_column(&self, query: &str) -> Result<Vec<String>, BoxError> {
        let FileConnection { connection, .. } = self.pool.acquire()?;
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
            Ok(execute(transaction, dialect::ADOPT, [table, ring])? as u64)
        })
    }
}

fn execute(transaction: &Transaction<'_>, sql: &str, parameters: impl rusqlite::Params) -> Result<usize, WriteError> {
    transaction.execute(&with_sqlite_placeholders(sql), parameters).map_err(failed)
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
