//! Loads cache entries from rows.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

use super::database::Database;
use super::driver::Engine;
use super::model::{CheckError, ColumnValue, DatabaseError, Rows};
use crate::cache::{Loader, NewEntry};
use crate::service::BoxError;

/// Loads one row per key. Created by [`Database::load`]; [`Database`] has an example.
#[derive(Debug, Clone)]
pub struct RowLoader {
    database: Database,
    sql: Arc<str>,
    rows: Rows,
}

impl Database {
    /// Creates a loader of these rows, for [`BackingStore`](crate::cache::BackingStore).
    ///
    /// # Errors
    /// [`DatabaseError::Rows`] if a table or column name is invalid.
    pub fn load(&self, rows: &Rows) -> Result<RowLoader, DatabaseError> {
        let sql = match self.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(_) => rows.for_sqlite()?,
            #[cfg(feature = "postgres")]
            Engine::Postgres(_) => rows.for_postgres()?,
        };

        Ok(RowLoader { database: self.clone(), sql: sql.into(), rows: rows.clone() })
    }
}

impl RowLoader {
    /// Checks that the database is reachable and has the table and columns. No row needs to exist.
    ///
    /// # Errors
    /// [`CheckError`] with the database's message: `Wrong` for a configuration error, or `Away` if the database is
    /// unavailable or the failure may be transient.
    pub async fn check(&self) -> Result<(), CheckError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let sql = Arc::clone(&self.sql);
                let checked = tokio::task::spawn_blocking(move || sqlite.check(&sql)).await;

                checked.unwrap_or_else(|error| Err(CheckError::Away(error.to_string())))
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.check_query(&self.sql).await,
        }
    }

    async fn find(&self, keys: Vec<String>) -> Result<Vec<Option<ColumnValue>>, BoxError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let sqlite = Arc::clone(sqlite);
                let sql = Arc::clone(&self.sql);
                let is_whole_row = self.rows.is_whole_row();

                tokio::task::spawn_blocking(move || sqlite.find(&sql, &keys, is_whole_row)).await?
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.find(&self.sql, &keys).await,
        }
    }
}

#[async_trait]
impl Loader for RowLoader {
    async fn load(&self, keys: Vec<Bytes>) -> Result<Vec<Option<NewEntry>>, BoxError> {
        // A key that is not UTF-8, or lacks the prefix, matches no row.
        let strip = |key: &Bytes| std::str::from_utf8(key).ok()?.strip_prefix(self.rows.prefix()).map(str::to_owned);
        let stripped: Vec<Option<String>> = keys.iter().map(strip).collect();
        let row_keys: Vec<String> = stripped.iter().flatten().cloned().collect();
        let mut found = self.find(row_keys).await?.into_iter();
        let entry = |value: ColumnValue| value.into_entry(self.rows.content_type());

        Ok(stripped.iter().map(|key| key.as_ref().and_then(|_| found.next().flatten()).map(entry)).collect())
    }
}
