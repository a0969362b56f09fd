//! The service's side of the grace before a handoff. The ring decides when it begins, and limits the wait.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::service::Grant;
use crate::state::turns::store::StateStore;
use crate::types::PartitionId;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Starts no more of the partition's jobs. The result is ready once none is running, or the grace has ended otherwise.
pub(in crate::state) fn begin(store: &Arc<StateStore>, grant: &Grant) -> BoxFuture<'static, ()> {
    let partition = grant.partition;
    let ended = CancellationToken::new();

    let Ok(mut held) = store.owned(grant) else { return std::future::ready(()).boxed() };
    held.grace = Some(ended.clone().drop_guard());

    if let jobs @ 1.. = held.data.jobs.running() {
        tracing::info!(%partition, jobs, "waiting for running jobs before a move");
    }

    ended.run_until_cancelled_owned(wait_for_running_jobs(Arc::clone(store), partition)).map(drop).boxed()
}

async fn wait_for_running_jobs(store: Arc<StateStore>, partition: PartitionId) {
    while store.slot(partition).lock().data.jobs.running() > 0 {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

pub(in crate::state) fn cancel(store: &StateStore, partition: PartitionId) {
    store.slot(partition).lock().grace = None;
    store.has_jobs.notify_one();
}

/// Starts no more jobs, even if the handoff has had no grace. The running ones are about to be interrupted.
pub(in crate::state) fn end_for_handoff(store: &StateStore, grant: &Grant) {
    let Ok(mut held) = store.owned(grant) else { return };
    held.grace = Some(CancellationToken::new().drop_guard());

    if let jobs @ 1.. = held.data.jobs.running() {
        let partition = grant.partition;
        tracing::warn!(%partition, jobs, "interrupting running jobs, which the next owner starts again");
    }
}
