//! The size limit for a connection's messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use async_nats::Client;

/// The lower of the client library's `max_payload` and the last one announced after a login. The library's is too high
/// just after a reconnect, until it has read the limit of the account or user. Clones share their state.
#[derive(Clone)]
pub(in crate::connect) struct PayloadLimit {
    client: Client,
    announced_bytes: Arc<AtomicUsize>,
}

impl PayloadLimit {
    pub(in crate::connect) fn new(client: Client) -> Self {
        Self { client, announced_bytes: Arc::new(AtomicUsize::new(usize::MAX)) }
    }

    pub(in crate::connect) fn bytes(&self) -> usize {
        self.client.max_payload().min(self.announced_bytes.load(Ordering::Relaxed))
    }

    /// Records the limit that a server announced after a login.
    pub(in crate::connect) fn set_announced(&self, bytes: usize) {
        self.announced_bytes.store(bytes, Ordering::Relaxed);
    }
}
