//! A guard for a pooled PostgreSQL connection. If it is dropped mid-query, the query is cancelled on the server and the
//! connection is removed from the pool, because the next user would have to wait for that query.

use std::ops::Deref;
use std::time::Duration;

use deadpool_postgres::Object;
use tokio_postgres_rustls::MakeRustlsConnect;

const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ConnectionGuard {
    client: Option<Object>,
    tls: MakeRustlsConnect,
}

impl ConnectionGuard {
    pub(super) fn new(client: Object, tls: MakeRustlsConnect) -> Self {
        Self { client: Some(client), tls }
    }

    /// Returns the connection to the pool. No query may be in flight.
    pub(super) fn release(mut self) {
        drop(self.client.take());
    }
}

impl Deref for ConnectionGuard {
    type Target = Object;

    #[allow(clippy::expect_used)]
    fn deref(&self) -> &Object {
        self.client.as_ref().expect("the connection is only released when the guard is consumed")
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let Some(client) = self.client.take() else { return };
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        let client = Object::take(client);
        let tls = self.tls.clone();
        runtime.spawn(async move {
            let _ = tokio::time::timeout(CANCEL_TIMEOUT, client.cancel_token().cancel_query(tls)).await;
        });
    }
}
