//! SQLite and PostgreSQL backing stores: cache misses are loaded from a table or query, and writes can be stored as
//! rows. Start at `Database`.
//!
//! - `select`, `statements`: the SQL text.
//! - `write`: stores entries as rows.
//! - `listen`: evicts entries whose rows other programs change.
//! - `sqlite`, `postgres`: the drivers. `tls` and `lent` support the latter.

#[cfg(feature = "postgres")]
mod lent;
mod listen;
#[cfg(feature = "postgres")]
mod postgres;
mod select;
#[cfg(feature = "sqlite")]
mod sqlite;
mod statements;
#[cfg(feature = "postgres")]
mod tls;
mod write;

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;

pub use select::{InvalidRows, Rows};
pub use write::{RefusedRow, RowWriter};

use crate::cache::{ContentType, Loader, NewEntry};
use crate::service::BoxError;

/// Why a database cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The URL's scheme is not supported.
    #[error("'{0}' is not a database URL; expected sqlite:FILE or postgres://USER:PASSWORD@HOST/DATABASE")]
    Address(String),
    /// The URL is malformed.
    #[error("invalid database URL: {0}")]
    Invalid(String),
    /// The program was built without this database's feature.
    #[error("this program was built without {0}; rebuild it with the feature '{0}'")]
    NotBuiltIn(&'static str),
    /// Writing requires a table with a single value column.
    #[error("writing to a database requires a table and a value column")]
    NotWritable,
    /// A table or column name is invalid.
    #[error(transparent)]
    Rows(#[from] InvalidRows),
}

/// Why a database failed its read or write check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// A permanent error, such as a wrong name, password or query.
    #[error("{0}")]
    Wrong(String),
    /// An error that may be transient.
    #[error("{0}")]
    Away(String),
}

/// A database that connects on first use. Clones share its connections.
#[derive(Clone)]
pub struct Database {
    engine: Engine,
    /// The URL without secrets.
    name: String,
}

#[derive(Clone)]
enum Engine {
    #[cfg(feature = "sqlite")]
    Sqlite(Arc<sqlite::Sqlite>),
    #[cfg(feature = "postgres")]
    Postgres(Arc<postgres::Postgres>),
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Database").field(&self.name).finish()
    }
}

impl fmt::Display for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Database {
    /// Creates a handle for `sqlite:shop.db` or `postgres://user:password@host/database`. `connections` sizes the
    /// connection pool.
    ///
    /// # Errors
    /// [`DatabaseError`] if the URL is invalid. No connection is attempted until first use.
    pub fn at(url: &str, connections: usize) -> Result<Self, DatabaseError> {
        let connections = connections.max(1);
        match url.split_once(':') {
            Some(("sqlite", path)) => Self::sqlite(path, connections),
            Some(("postgres" | "postgresql", _)) => Self::postgres(url, connections),
            _ => Err(DatabaseError::Address(without_secret(url))),
        }
    }

    #[cfg(feature = "sqlite")]
    fn sqlite(path: &str, connections: usize) -> Result<Self, DatabaseError> {
        let path = path.strip_prefix("//").unwrap_or(path);
        if path.is_empty() || path == ":memory:" {
            return Err(DatabaseError::Invalid("specify a file, as in sqlite:shop.db".to_owned()));
        }
        let engine = Engine::Sqlite(Arc::new(sqlite::Sqlite::new(path.into(), connections)));
        Ok(Self { engine, name: format!("sqlite:{path}") })
    }

    #[cfg(not(feature = "sqlite"))]
    fn sqlite(_: &str, _: usize) -> Result<Self, DatabaseError> {
        Err(DatabaseError::NotBuiltIn("sqlite"))
    }

    #[cfg(feature = "postgres")]
    fn postgres(url: &str, connections: usize) -> Result<Self, DatabaseError> {
        let engine =
            Engine::Postgres(Arc::new(postgres::Postgres::at(url, connections).map_err(DatabaseError::Invalid)?));
        Ok(Self { engine, name: without_secret(url) })
    }

    #[cfg(not(feature = "postgres"))]
    fn postgres(_: &str, _: usize) -> Result<Self, DatabaseError> {
        Err(DatabaseError::NotBuiltIn("postgres"))
    }

    /// Runs a query and returns its first column as text, skipping nulls.
    ///
    /// # Errors
    /// Any database error.
    pub async fn first_column(&self, query: &str) -> Result<Vec<String>, BoxError> {
        match &self.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let (sqlite, query) = (Arc::clone(sqlite), query.to_owned());
                tokio::task::spawn_blocking(move || sqlite.first_column(&query)).await?
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.first_column(query).await,
        }
    }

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

/// Loads one row per key. See [`Database::load`].
#[derive(Debug, Clone)]
pub struct RowLoader {
    database: Database,
    sql: Arc<str>,
    rows: Rows,
}

impl RowLoader {
    /// Checks that the database is reachable and has the table and columns. No row needs to exist.
    ///
    /// # Errors
    /// [`CheckError`] with the database's message.
    pub async fn check(&self) -> Result<(), CheckError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let (sqlite, sql) = (Arc::clone(sqlite), Arc::clone(&self.sql));
                let checked = tokio::task::spawn_blocking(move || sqlite.check(&sql)).await;
                checked.unwrap_or_else(|error| Err(CheckError::Away(error.to_string())))
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.check(&self.sql, true).await,
        }
    }

    async fn find(&self, keys: Vec<String>) -> Result<Vec<Option<ColumnValue>>, BoxError> {
        match &self.database.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(sqlite) => {
                let (sqlite, sql, whole) = (Arc::clone(sqlite), Arc::clone(&self.sql), self.rows.is_whole());
                tokio::task::spawn_blocking(move || sqlite.find(&sql, &keys, whole)).await?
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
        let cut = |key: &Bytes| std::str::from_utf8(key).ok()?.strip_prefix(self.rows.prefix()).map(str::to_owned);
        let cut: Vec<Option<String>> = keys.iter().map(cut).collect();
        let row_keys: Vec<String> = cut.iter().flatten().cloned().collect();
        let mut found = self.find(row_keys).await?.into_iter();
        let entry = |cell: ColumnValue| cell.entry(self.rows.content_type());
        Ok(cut.iter().map(|key| key.as_ref().and_then(|_| found.next().flatten()).map(entry)).collect())
    }
}

/// A value read from a database.
#[derive(Debug, Clone, PartialEq)]
enum ColumnValue {
    Json(String),
    Text(String),
    Bytes(Vec<u8>),
}

impl ColumnValue {
    fn entry(self, content_type: Option<&ContentType>) -> NewEntry {
        let (value, usual): (Vec<u8>, _) = match self {
            Self::Json(text) => (text.into(), ContentType::JSON),
            Self::Text(text) => (text.into(), ContentType::TEXT),
            Self::Bytes(bytes) => (bytes, ContentType::BINARY),
        };
        NewEntry { value: value.into(), content_type: content_type.cloned().unwrap_or(usual), ttl: None }
    }
}

/// Removes the password and query string from a URL, for display.
fn without_secret(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let shown = match rest.rsplit_once('@') {
        Some((login, place)) => format!("{}@{place}", login.split(':').next().unwrap_or_default()),
        None => rest.to_owned(),
    };
    let shown = shown.split('?').next().unwrap_or_default().to_owned();
    if scheme.is_empty() { shown } else { format!("{scheme}://{shown}") }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_shown_without_secrets_and_invalid_urls_are_rejected() {
        let shown = without_secret("postgres://app:p@ss:w0rd@db.example:5432/shop?password=x");
        assert_eq!(shown, "postgres://app@db.example:5432/shop");
        for (url, says) in [
            ("mysql://db/shop", "sqlite:FILE"),
            ("shop.db", "sqlite:FILE"),
            ("sqlite:", "specify a file"),
            ("postgres://db:port/shop", "invalid database URL"),
        ] {
            let refused = Database::at(url, 1).unwrap_err().to_string();
            assert!(refused.contains(says), "{url}: {refused}");
        }
    }
}
