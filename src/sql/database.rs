//! [`Database`], the handle from which loaders and writers are created, and the parsing of its URL.

use std::fmt;
use std::sync::Arc;

use super::change_listener;
use super::driver::Engine;
#[cfg(feature = "postgres")]
use super::driver::Postgres;
#[cfg(feature = "sqlite")]
use super::driver::Sqlite;
use super::model::{CheckError, DatabaseError};
use crate::cache::CacheClient;
use crate::host::redact;
use crate::service::BoxError;

/// A database that connects on first use. Clones share its connections.
///
/// ```no_run
/// # async fn example(builder: nats_ring::NodeBuilder) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::sql::{Database, Rows};
/// use nats_ring::{CacheNode, cache::BackingStore};
///
/// let database = Database::open("postgres://app@localhost/shop", 4).await?;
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
    /// Blocks while it reads the certificate authorities, if a PostgreSQL URL asks to verify the server. In async code,
    /// use [`Database::open`].
    ///
    /// # Errors
    /// [`DatabaseError`] if the URL is invalid. No connection is attempted until first use.
    pub fn at(url: &str, connections: usize) -> Result<Self, DatabaseError> {
        let connections = connections.max(1);
        match url.split_once(':') {
            Some(("sqlite", path)) => Self::sqlite(path, connections),
            Some(("postgres" | "postgresql", _)) => Self::postgres(url, connections),
            _ => Err(DatabaseError::Address(redact::url(url))),
        }
    }

    /// Like [`Database::at`], but reads the certificate authorities on a blocking thread.
    ///
    /// # Errors
    /// As [`Database::at`].
    pub async fn open(url: &str, connections: usize) -> Result<Self, DatabaseError> {
        let url = url.to_owned();
        let opened = tokio::task::spawn_blocking(move || Self::at(&url, connections)).await;
        opened.map_err(|error| DatabaseError::Invalid(error.to_string()))?
    }

    #[cfg(feature = "sqlite")]
    fn sqlite(path: &str, connections: usize) -> Result<Self, DatabaseError> {
        let path = path.trim_prefix("//");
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
        let url = escape_query(url);
        let postgres = Postgres::new(&url, connections).map_err(|reason| {
            // An unescaped character can turn the rest of a password into an option, which the client would name.
            let may_quote_password = url.contains("password=") || url.matches('@').count() > 1;
            if may_quote_password && reason.contains("unknown option") {
                return "it has an unknown option; in a password, write '&' as %26 and '@' as %40".to_owned();
            }

            reason
        });

        let engine = Engine::Postgres(Arc::new(postgres.map_err(DatabaseError::Invalid)?));
        Ok(Self { engine, name: redact::url(&url) })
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
                let sqlite = Arc::clone(sqlite);
                let query = query.to_owned();
                tokio::task::spawn_blocking(move || sqlite.first_column(&query)).await?
            }
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.first_column(query).await,
        }
    }

    /// Checks that the database can deliver the notifications that [`Self::evict_on_notify`] needs.
    ///
    /// # Errors
    /// [`CheckError::Wrong`] for SQLite, a PostgreSQL standby or a configuration error, and [`CheckError::Away`] if the
    /// database is unavailable.
    pub async fn check_notify(&self) -> Result<(), CheckError> {
        match &self.engine {
            #[cfg(feature = "sqlite")]
            Engine::Sqlite(_) => Err(CheckError::Wrong("SQLite does not support change notifications".to_owned())),
            #[cfg(feature = "postgres")]
            Engine::Postgres(postgres) => postgres.check_listen().await,
        }
    }

    /// Listens on `channel` and evicts the key in each `NOTIFY` payload, if it starts with `prefix`. Run it on every
    /// node, because each evicts only the keys that it owns. Never returns. Only PostgreSQL supports this.
    pub async fn evict_on_notify(self, channel: String, prefix: String, cache: CacheClient) {
        change_listener::run(&self.engine, &self.name, &channel, &prefix, &cache).await;
    }
}

/// Percent-encodes each `@` in the query string of a URL. The client ends the login at the first `@` wherever it is, so
/// it would take the `b` of `postgres://db/shop?password=a@b` for the host.
#[cfg(feature = "postgres")]
fn escape_query(url: &str) -> String {
    let Some((base, query)) = url.split_once('?') else { return url.to_owned() };

    let location = base.split_once("://").map_or(base, |(_, rest)| rest);
    let location = location.split_once('@').map_or(location, |(_, rest)| rest);

    // Otherwise the `?` is part of a password.
    let is_query = location.contains('/')
        && redact::is_location(location)
        && query.split('@').next().is_some_and(|start| start.contains('='));

    if is_query { format!("{base}?{}", query.replace('@', "%40")) } else { url.to_owned() }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[cfg(feature = "postgres")]
    #[test]
    fn an_at_sign_in_a_parameter_does_not_end_the_login() {
        for url in ["postgres://db/shop?password=a@b", "postgres://app:c@db:1/shop?password=a@b"] {
            assert_eq!(escape_query(url), url.replace("a@b", "a%40b"));
        }

        for url in ["postgres://app:a?b=c@db/shop", "postgres://app:a/b?c=d@db/shop", "postgres://app:1/b?c@db/shop"] {
            assert_eq!(escape_query(url), url);
        }
    }

    #[cfg(feature = "postgres")]
    #[tokio::test]
    async fn the_runtime_keeps_running_while_the_ca_file_blocks() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("ca.pem");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());

        let url = format!("postgres://127.0.0.1/shop?sslrootcert={}", pipe.display());
        let certificate = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap().cert.pem();
        let (runtime_ran, wait_for_runtime) = std::sync::mpsc::sync_channel(1);

        // Reading the pipe blocks until this thread writes to it.
        let writer = std::thread::spawn(move || {
            let has_run = wait_for_runtime.recv_timeout(std::time::Duration::from_secs(30)).is_ok();
            std::fs::write(pipe, certificate).unwrap();
            has_run
        });

        let (database, _) = futures::join!(Database::open(&url, 1), async { runtime_ran.send(()) });
        database.unwrap();
        assert!(writer.join().unwrap(), "the file was read on the runtime's thread");
    }

    #[test]
    fn invalid_urls_are_rejected() {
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
