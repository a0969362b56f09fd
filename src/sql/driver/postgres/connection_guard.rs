//! A guard for a pooled PostgreSQL connection. If it is dropped mid-query, the query is cancelled on the server and the
//! connection is removed from the pool, because the next user would have to wait for that query.

use std::ops::Deref;
use std::time::Duration;

use deadpool::managed::Object;
use tokio_postgres::Client;
use tokio_postgres_rustls::MakeRustlsConnect;

use super::failover::Connector;

const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ConnectionGuard {
    connection: Option<Object<Connector>>,
    tls: MakeRustlsConnect,
}

impl ConnectionGuard {
    pub(super) fn new(connection: Object<Connector>, tls: MakeRustlsConnect) -> Self {
        Self { connection: Some(connection), tls }
    }

    /// Returns the connection to the pool. No query may be in flight.
    pub(super) fn release(mut self) {
        drop(self.connection.take());
    }
}

impl Deref for ConnectionGuard {
    type Target = Client;

    #[allow(clippy::expect_used)]
    fn deref(&self) -> &Client {
        &self.connection.as_ref().expect("the connection is only released when the guard is consumed").client
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        let connection = Object::take(connection);
        let tls = self.tls.clone();
        runtime.spawn(async move {
            let _ = tokio::time::timeout(CANCEL_TIMEOUT, connection.client.cancel_token().cancel_query(tls)).await;
            drop(connection);
        });
    }
}
