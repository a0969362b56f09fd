//! Tells the reader of a subscription when to make it again.

use std::collections::BTreeMap;

use tokio::sync::watch;

/// The number of retries so far, by subject. Counts let a reader that was busy notice a retry later.
pub(super) type RetryCounts = BTreeMap<String, u64>;

/// The requests to subscribe to one subject again.
pub(crate) struct ResubscribeRequests {
    counts: watch::Receiver<RetryCounts>,
    subject: String,
    seen: Option<u64>,
}

impl ResubscribeRequests {
    pub(super) fn new(counts: watch::Receiver<RetryCounts>, subject: &str) -> Self {
        let seen = counts.borrow().get(subject).copied();
        Self { counts, subject: subject.to_owned(), seen }
    }

    /// Waits for the next request. Returns `None` once the connection is dropped.
    pub(crate) async fn next(&mut self) -> Option<()> {
        let Self { counts, subject, seen } = self;
        let counts = counts.wait_for(|counts| counts.get(subject.as_str()) != seen.as_ref()).await.ok()?;
        *seen = counts.get(subject.as_str()).copied();

        Some(())
    }
}
