//! Tells an owner about the reads that a replica has served, so that it neither expires nor evicts an entry in use.
//!
//! The read does not wait. If the owner is down, the router takes the report to the next one.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::manager::ReplicaManager;
use crate::node::base::{Supervisor, catch_panic_sync};
use crate::rpc::{CallOptions, READ_TIMEOUT, Resend, Router};
use crate::service::Request;
use crate::types::PartitionId;

/// Maximum pending reports of one kind. Beyond it, a later read of the key is reported.
const MAX_PENDING: usize = 4096;
/// The pause after a report of a key's use. It keeps the load of a hot key away from its owner.
const USE_REPORT_PAUSE: Duration = Duration::from_millis(500);

pub(super) struct ReadReports {
    renewals: ReportSender,
    uses: ReportSender,
}

impl ReadReports {
    pub(super) fn new(router: Weak<Router>) -> Self {
        Self {
            renewals: ReportSender { router: router.clone(), pending: Arc::default(), pause: None },
            uses: ReportSender { router, pending: Arc::default(), pause: Some(USE_REPORT_PAUSE) },
        }
    }

    /// Sends the reports that the service wants for a read that it has served.
    pub(super) fn report(&self, replicas: &ReplicaManager, partition: PartitionId, request: &Request) {
        let ReplicaManager { service, facts, supervisor, .. } = replicas;
        let Some(hooks) = service.builtin_hooks().replica_reads else { return };

        if let Some(ttl) = facts.sliding_ttl()
            && let Ok(Some((operation, payload))) =
                catch_panic_sync(|| hooks.renewal_after_read(partition, request, ttl))
        {
            self.renewals.send(supervisor, &request.key, operation, payload);
        }

        if let Ok(Some((operation, payload))) = catch_panic_sync(|| hooks.use_after_read(partition, request)) {
            self.uses.send(supervisor, &request.key, operation, payload);
        }
    }
}

/// Sends one kind of report, for each key one at a time.
struct ReportSender {
    /// Weak, because the router holds the replica reader.
    router: Weak<Router>,
    /// The keys whose report is in flight, or was sent less than `pause` ago.
    pending: Arc<Mutex<BTreeSet<Bytes>>>,
    pause: Option<Duration>,
}

impl ReportSender {
    fn send(&self, supervisor: &Supervisor, key: &[u8], operation: &'static str, payload: Bytes) {
        let Some(router) = self.router.upgrade() else { return };

        let mut keys = self.pending.lock();
        if keys.len() >= MAX_PENDING || keys.contains(key) {
            return;
        }

        let key = Bytes::copy_from_slice(key);
        keys.insert(key.clone());
        drop(keys);

        let pending = Arc::clone(&self.pending);
        let pause = self.pause;
        supervisor.spawn(async move {
            let options = CallOptions { timeout: READ_TIMEOUT, resend: Resend::Read };
            if let Err(error) = router.call_owner(key.clone(), operation, payload, options).await {
                tracing::debug!(%error, "cannot report a replica's read to the owner");
            }

            if let Some(pause) = pause {
                tokio::time::sleep(pause).await;
            }

            pending.lock().remove(&key);
        });
    }
}
