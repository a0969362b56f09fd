//! The change log through which a service appends writes to a leader, and waits for their replication.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join, ready};

use super::{LeaderHandle, LeaderState};
use crate::node::replication::disk_sync::NO_LOG;
use crate::node::replication::step_queue::StepSchedule;
use crate::replica::ReplicatedChange;
use crate::service::{ChangeLog, NotCommitted, ReplicationState};
use crate::types::Version;

/// The service's view of a [`LeaderHandle`].
#[derive(Debug)]
pub(in crate::node) struct LeaderChangeLog(pub(in crate::node) Arc<LeaderHandle>);

impl LeaderChangeLog {
    fn is_lagging(&self) -> bool {
        self.0.is_lagging.load(Ordering::Relaxed)
    }

    fn delays_acknowledgement(&self) -> bool {
        self.is_lagging() || self.0.backlog.delays_acknowledgement()
    }

    fn record_rejected_change(&self) {
        if let Some(log) = &self.0.durable_log {
            log.record_rejected();
        }
    }

    /// Schedules the step that a new write needs, if any. `begins_lag` says that it is the only unreplicated write.
    fn schedule_for_write(&self, state: &mut LeaderState, begins_lag: bool) {
        let handle = &self.0;
        if state.unreported_bytes >= handle.log_change_bytes {
            return handle.schedule(state);
        }

        // A peer that is queued or awaited gets the write with its next message anyway.
        let is_absent = state.schedule == StepSchedule::Absent;
        let Some(leader) = state.leader.as_ref().filter(|leader| is_absent && (begins_lag || leader.has_idle_peer()))
        else {
            return;
        };

        if state.has_waiters() || handle.backlog.is_urgent() {
            return handle.schedule(state);
        }

        state.schedule = handle.steps.push_write(Arc::clone(handle), leader.peer_ids());
    }

    /// Waits until all writes so far are replicated. See `ReplicaLag`.
    fn replicated(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        let state = &mut *self.0.state();

        match &state.leader {
            Some(leader) if !state.is_stopped && state.lag.bytes > 0 => {
                let tail = leader.tail();

                self.0.prepare_wait(state);
                state.replication_waiters.add(tail).map(|sent| sent.map_err(|_| NotCommitted)).boxed()
            }
            _ if state.is_stopped => ready(Err(NotCommitted)).boxed(),
            _ => ready(Ok(())).boxed(),
        }
    }
}

impl ChangeLog for LeaderChangeLog {
    fn append(&self, change: ReplicatedChange) {
        self.0.traces.record(change.version);

        let mut guard = self.0.state();
        let state = &mut *guard;
        // Ownership has ended. A request that is still running has lost its grant, and its response is withheld.
        let Some(leader) = &mut state.leader else { return self.record_rejected_change() };

        let bytes = change.weight();
        state.unreported_bytes += bytes;
        if let Err(error) = leader.append_copy(&change) {
            // A gap would propagate to every replica, so stop leading.
            state.fatal_error.get_or_insert_with(|| format!("partition {}: {error}", self.0.partition()));
            self.record_rejected_change();
            return self.0.stop(state);
        }

        let has_followers = state.settled_replicas > 1 && !state.is_stopped;
        let begins_lag = has_followers && state.lag.bytes == 0;

        // Counted at once, because a burst of writes can execute before the leader's next step.
        if has_followers {
            let old_bytes = state.backlog_bytes();
            state.lag.bytes += bytes;
            self.0.backlog.replace(old_bytes, state.backlog_bytes());
        }

        self.schedule_for_write(state, begins_lag);

        if !state.commit_waiters.is_empty() {
            state.release_waiters();
        }
        drop(guard);

        // The service serialises writes to a partition, so the log order is correct even outside the lock.
        if let Some(wal) = self.0.wal.get() {
            let sequence = change.version.sequence;
            let ticket = wal.log_changes(self.0.partition(), &[change]);
            self.0.wal_ticket.store(ticket, Ordering::SeqCst);

            if let Some(log) = &self.0.durable_log {
                log.record_logged(sequence);
            }
        }
    }

    fn logged(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.wal.get()?.written(self.0.wal_ticket.load(Ordering::SeqCst))
    }

    fn backlog_logged(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.wal.get()?.backlog_written()
    }

    fn has_write_ahead_log(&self) -> bool {
        self.0.wal.get().is_some()
    }

    fn synced(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        let wal = Arc::clone(self.0.wal.get()?);
        let handle = Arc::clone(&self.0);

        Some(Box::pin(async move {
            let synced = handle.ended.run_until_cancelled(join(wal.synced(), handle.sync_members())).await;
            synced.ok_or(NotCommitted)?.1
        }))
    }

    fn durable(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        let log = self.0.durable_log.clone()?;
        let version = log.last_logged();
        let handle = Arc::clone(&self.0);

        Some(Box::pin(async move { handle.wait_durable(&log, version.ok_or(NotCommitted)?).await }))
    }

    fn durability_problem(&self) -> Option<String> {
        match &self.0.durable_log {
            Some(log) => log.problem(),
            None => Some(format!("the partition's owner cannot save writes to disk: {NO_LOG}")),
        }
    }

    fn copies(&self) -> ReplicationState {
        self.0.state().replication
    }

    fn committed(&self, version: Version) -> BoxFuture<'static, Result<ReplicationState, NotCommitted>> {
        self.0.wait_committed(version)
    }

    fn committed_now(&self, version: Version) -> Option<ReplicationState> {
        let mut state = self.0.state();
        let committed = state.running_leader()?.committed();

        (committed >= version).then(|| state.committed_replicas())
    }

    fn is_far_ahead(&self) -> bool {
        self.0.is_far_ahead() || self.delays_acknowledgement()
    }

    fn replication_time(&self) -> Duration {
        self.0.backlog.replication_time()
    }

    fn before_write(&self, bytes: usize) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        if !self.is_lagging() && !self.0.backlog.delays_execution() {
            return None;
        }

        let log = Self(Arc::clone(&self.0));
        Some(Box::pin(async move {
            // The partition's own lag is awaited outside the node's queue, where it would delay other partitions.
            loop {
                if log.is_lagging() {
                    log.replicated().await?;
                }

                log.0.backlog.admit(bytes).await;

                if !log.is_lagging() {
                    return Ok(());
                }
            }
        }))
    }

    fn before_acknowledgement(&self) -> Option<BoxFuture<'static, Result<(), NotCommitted>>> {
        self.delays_acknowledgement().then(|| self.replicated())
    }

    fn sliding_ttl(&self) -> Option<Duration> {
        self.0.facts.get()?.sliding_ttl()
    }

    fn default_ttl(&self) -> Option<Duration> {
        self.0.facts.get()?.default_ttl()
    }

    fn confirm(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        self.0.confirm()
    }
}
