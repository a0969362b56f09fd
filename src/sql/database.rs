//! [`Database`], the handle from which loaders and writers are created, and the parsing of its URL.

use std::fmt;
use std::sync::Arc;

use super::change_listener;
use super::driver::Engine;
#[cfg(feature = "postgres")]
use super::driver::Postgres;
#[cfg(feature = "sqlite")]
use super::driver::Sqlite;
use super::model::DatabaseError;
use crate::cache::CacheClient;
use crate::service::BoxError;

/// A database that connects on first use. Clones share its connections.
///
/// ```no_run
/// # async fn example(builder: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::sql::{Database, Rows};
/// use nats_ring::{CacheNode, cache::BackingStore};
///
/// let database = Database::at("postgres://app@localhost/shop", 4)?;
/// let rows = Rows::of_table("carts", "id").value("contents").with_prefix("cart:");
/// let (loader, writer) = (database.load(&rows)?, database.write(&rows)?);
/// writer.check().await?;
///
/// let carts = BackingStore::new(loader).for_keys("cart:").write_through(writer);
/// let node = CacheNode::start_backed_by(builder, 64 << 20, vec![carts]).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Database {
    pub(super) engine: Engine,
    /// The URL without secrets.
    name: String,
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
            _ => Err(DatabaseError::Address(redact_url(url))),
        }
    }

    #[cfg(feature = "sqlite")]
    fn sqlite(path: &str, connections: usize) -> Result<Self, DatabaseError> {
        let path = path.strip_prefix("//").unwrap_or(path);
        if path.is_empty() || path == ":memory:" {
            return Err(DatabaseError::Invalid("specify a file, as in sqlite:shop.db".to_owned()));
        }
        let engine = Engine::Sqlite(Arc::new(Sqlite::new(path.into(), connections)));
        Ok(Self { engine, name: format!("sqlite:{path}") })
    }

    #[cfg(not(feature = "sqlite"))]
    fn sqlite(_: &str, _: usize) -> Result<Self, DatabaseError> {
        Err(DatabaseError::NotBuiltIn("sqlite"))
    }

    #[cfg(feature = "postgres")]
    fn postgres(url: &str, connections: usize) -> Result<Self, DatabaseError> {
        let engine = Engine::Postgres(Arc::new(Postgres::new(url, connections).map_err(DatabaseError::Invalid)?));
        Ok(Self { engine, name: redact_url(url) })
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

    /// Listens on `channel` and evicts the key in each `NOTIFY` payload, if it starts with `prefix`. Run it on every
    /// node, because each evicts only the keys that it owns. Never returns. Only PostgreSQL supports this.
    pub async fn evict_on_notify(self, channel: String, prefix: String, cache: CacheClient) {
        change_listener::run(&self.engine, &self.name, &channel, &prefix, &cache).await;
    }

    /// The former name of [`Self::evict_on_notify`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `evict_on_notify`")]
    pub async fn keep_evicting(self, channel: String, prefix: String, cache: CacheClient) {
        self.evict_on_notify(channel, prefix, cache).await;
    }
}

/// Removes the password and query string from a URL, for display.
fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let redacted = match rest.rsplit_once('@') {
        Some((login, location)) => format!("{}@{location}", login.split(':').next().unwrap_or_default()),
        None => rest.to_owned(),
    };
    let redacted = redacted.split('?').next().unwrap_or_default().to_owned();
    if scheme.is_empty() { redacted } else { format!("{scheme}://{redacted}") }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_shown_without_secrets_and_invalid_urls_are_rejected() {
        let redacted = redact_url("postgres://app:p@ss:w0rd@db.example:5432/shop?password=x");
        assert_eq!(redacted, "postgres://app@db.example:5432/shop");
        for (url, expected) in [
            ("mysql://db/shop", "sqlite:FILE"),
            ("shop.db", "sqlite:FILE"),
            ("sqlite:", "specify a file"),
            ("postgres://db:port/shop", "invalid database URL"),
        ] {
            let error = Database::at(url, 1).unwrap_err().to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}
