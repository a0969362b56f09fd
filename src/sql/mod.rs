//! Databases behind the cache: what it does not have is read from a table, or by a query, of SQLite or PostgreSQL.
//!
//! - `select`, `statements`: what is said to either, as text. `write`: an entry as a row.
//!   `listen`: rows that others change. `sqlite`, `postgres`: asking it; `tls`: whom the latter trusts.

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
    /// Not an address that is known here.
    #[error("'{0}' is not a database URL; expected sqlite:FILE or postgres://USER:PASSWORD@HOST/DATABASE")]
    Address(String),
    /// An address whose parts are wrong.
    #[error("invalid database URL: {0}")]
    Invalid(String),
    /// This program was built without it.
    #[error("this program was built without {0}; rebuild it with the feature '{0}'")]
    NotBuiltIn(&'static str),
    /// Only one column of a table can be written.
    #[error("writing to a database requires a table and a value column")]
    NotWritable,
    /// The names of tables and columns are not names.
    #[error(transparent)]
    Rows(#[from] InvalidRows),
}

/// Why a database cannot be read or written as it is asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// It will say the same tomorrow: a name, a password or a query is wrong.
    #[error("{0}")]
    Wrong(String),
    /// It may pass.
    #[error("{0}")]
    Away(String),
}

/// A database, reached once it is asked for something. Clones share its connections.
#[derive(Clone)]
pub struct Database {
    engine: Engine,
    /// Without what is secret.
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
    /// The database at this address: `sqlite:shop.db`, or `postgres://user:password@host/database`, with up to so many connections at a time.
    ///
    /// # Errors
    /// [`DatabaseError`] where the address cannot be one. Whether there is a database shows once it is asked.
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

    /// What a query answers in its first column, as text. Rows without are left out.
    ///
    /// # Errors
    /// What the database says.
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

    /// Loads these rows, for [`BackingStore`](crate::cache::BackingStore).
    ///
    /// # Errors
    /// [`DatabaseError::Rows`] where a name is none.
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

/// One row for each key. See [`Database::load`].
#[derive(Debug, Clone)]
pub struct RowLoader {
    database: Database,
    sql: Arc<str>,
    rows: Rows,
}

impl RowLoader {
    /// Asks for a row that there may or may not be: whether the database is there, and knows table and columns.
    ///
    /// # Errors
    /// [`CheckError`] with what it says.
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
        // What is no text, or has not the prefix, is the key of no row.
        let cut = |key: &Bytes| std::str::from_utf8(key).ok()?.strip_prefix(self.rows.prefix()).map(str::to_owned);
        let cut: Vec<Option<String>> = keys.iter().map(cut).collect();
        let asked: Vec<String> = cut.iter().flatten().cloned().collect();
        let mut found = self.find(asked).await?.into_iter();
        let entry = |cell: ColumnValue| cell.entry(self.rows.content_type());
        Ok(cut.iter().map(|key| key.as_ref().and_then(|_| found.next().flatten()).map(entry)).collect())
    }
}

/// What a database has in a place.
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

/// An address as it may be shown.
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
    fn addresses_are_shown_without_their_secrets_and_what_is_none_is_refused_by_name() {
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
