//! Wraps an owner's change log for one request, reporting each change and commit to the checker.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use nats_ring::service::ReplicatedChange;
use nats_ring::service::{ChangeLog, Grant, NotCommitted, ReplicationState};
use nats_ring::types::Version;

use crate::history::{ProcessId, Term, What, Witness};

/// See the [module](self).
pub(crate) struct ObservedLog {
    pub(crate) grant: Grant,
    pub(crate) process: ProcessId,
    pub(crate) witness: Arc<Witness>,
    pub(crate) key: Bytes,
    pub(crate) deletes: bool,
    /// The number that the request writes, if it can be traced to its caller.
    pub(crate) value: Option<u64>,
    pub(crate) payload_bytes: usize,
}

impl std::fmt::Debug for ObservedLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ObservedLog").field("grant", &self.grant).finish_non_exhaustive()
    }
}

/// Whether entries of this key may have a TTL. Keys are numbers, and every fourth one may.
pub(crate) fn may_end(key: &[u8]) -> bool {
    std::str::from_utf8(key).ok().and_then(|key| key.parse::<usize>().ok()).is_some_and(expires)
}

/// Like `may_end`, by key number.
pub(crate) fn expires(key: usize) -> bool {
    key % 4 == 1
}

impl ObservedLog {
    /// Returns the grant with its change log wrapped.
    pub(crate) fn seen(self) -> Grant {
        let grant = self.grant.clone();
        if grant.log().is_some() { grant.with_log(Arc::new(self)) } else { grant }
    }
}

impl ChangeLog for ObservedLog {
    fn append(&self, change: ReplicatedChange) {
        let partition = self.grant.partition;
        let term = Term::from(&self.grant.token);
        let version = change.version;

        self.witness.note(Some(self.process), || What::Wrote { partition, version });
        let what = (self.key.clone(), self.deletes, may_end(&self.key));
        self.witness.ask(|judge| {
            judge.copies.iter_mut().for_each(|copies| copies.appended(partition, term, version, what.clone()));
            judge.saturation.iter_mut().for_each(|saturation| saturation.appended(self.payload_bytes));
        });

        self.witness.judge(|judge, at| judge.deadlines.write_begins(self.value, at));

        if let Some(log) = self.grant.log() {
            log.append(change);
        }
    }

    fn copies(&self) -> ReplicationState {
        self.grant.log().map_or(ReplicationState::ONE, ChangeLog::copies)
    }

    fn is_far_ahead(&self) -> bool {
        self.grant.log().is_some_and(ChangeLog::is_far_ahead)
    }

    fn replication_time(&self) -> Duration {
        self.grant.log().map(ChangeLog::replication_time).unwrap_or_default()
    }

    fn before_write(&self, bytes: usize) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        self.grant.log()?.before_write(bytes)
    }

    fn before_acknowledgement(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        self.grant.log()?.before_acknowledgement()
    }

    fn committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        let Some(log) = self.grant.log() else { return std::future::ready(Err(NotCommitted)).boxed() };

        let heard = log.committed(version);
        let witness = Arc::clone(&self.witness);
        let process = self.process;
        let partition = self.grant.partition;
        let term = Term::from(&self.grant.token);

        async move {
            let copies = heard.await?;
            witness.note(Some(process), || What::Committed { partition, version });
            witness.ask(|judge| {
                judge.copies.iter_mut().for_each(|known| known.committed(partition, term, version));
            });

            Ok(copies)
        }
        .boxed()
    }
}
