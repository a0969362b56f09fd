//! Checks a change against its partition's limits, applies it, and returns what the `store` must replicate and wake.
//! Does no I/O. Start at `HeldPartition::commit`.

use std::sync::Arc;

use bytes::Bytes;

use super::account::{MemoryAccount, generated_replies_max_bytes};
use super::held::HeldPartition;
use crate::service::{Grant, ReplicatedChange, ServiceError};
use crate::state::api::turn::Update;
use crate::state::data::change::{FinishedTurn, PlannedChange};
use crate::state::data::job::JobRow;
use crate::state::data::rows::{self, Row};
use crate::state::data::send_limits::{SendDemand, Shortage};
use crate::state::data::sends::{KeySend, SendRow};
use crate::types::{ErrorCode, Time, Version};

/// A job's key, names and error.
const JOB_FIELDS_MAX_BYTES: usize = 3 * 1024;

/// The node's part in a commit.
pub(in crate::state) struct CommitLimits<'a> {
    pub(in crate::state) now: Time,
    pub(in crate::state) change_max_bytes: usize,
    pub(in crate::state) account: &'a MemoryAccount,
}

/// Why a turn has changed nothing.
pub(in crate::state) enum CommitError {
    /// Ownership has ended, or the change exceeds a fixed limit.
    Failed(ServiceError),
    /// With the cause, and the free bytes that the change needs in the partition.
    NoQuota(String, u64),
    HeldUp(SendDemand, Shortage),
}

impl From<ServiceError> for CommitError {
    fn from(error: ServiceError) -> Self {
        Self::Failed(error)
    }
}

impl From<CommitError> for ServiceError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Failed(error) => error,
            CommitError::NoQuota(cause, _) => Self::not_executed(ErrorCode::Overloaded, cause),
            CommitError::HeldUp(demand, shortage) => {
                let cause = shortage.describe(&demand.target);
                Self::not_executed(ErrorCode::Overloaded, format!("{cause}; retry later, or see the ring's alerts"))
            }
        }
    }
}

/// The effects of a commit outside its partition's data.
#[derive(Default)]
pub(in crate::state) struct Commit {
    /// Must be replicated before the outcome is shown.
    pub(in crate::state) version: Version,
    /// `None` if nothing has changed.
    pub(in crate::state) change: Option<ReplicatedChange>,
    pub(in crate::state) has_messages: bool,
    pub(in crate::state) has_sends: bool,
    /// Whether a job has begun to wait for its first attempt.
    pub(in crate::state) has_jobs: bool,
    /// The key and the size of its state, if the change has taken that past three quarters of the limit.
    pub(in crate::state) large_state: Option<(Arc<str>, usize)>,
}

impl Commit {
    pub(in crate::state) fn unchanged(version: Version) -> Self {
        Self { version, ..Self::default() }
    }
}

impl HeldPartition {
    /// `has_waited` says that an earlier attempt of the turn was held up.
    pub(in crate::state) fn commit(
        &mut self,
        grant: &Grant,
        turn: FinishedTurn,
        has_waited: bool,
        limits: &CommitLimits<'_>,
    ) -> Result<Commit, CommitError> {
        self.check_owner(grant)?;

        let large_state = self.newly_large_state(&turn, limits.change_max_bytes);

        // The limit for a job's body and result leaves no room for its names, which an import stores in the same row.
        let imports_job = turn.effects.is_import && !turn.jobs.is_empty();
        let max_bytes = limits.change_max_bytes + if imports_job { JOB_FIELDS_MAX_BYTES } else { 0 };

        let change = PlannedChange::of(turn, &self.data, self.next_version(grant));
        if change.rows.is_empty() {
            return Ok(Commit::unchanged(self.data.version()));
        }

        let body = encode_change(&change.rows, max_bytes)?;
        check_size("the key's state and timers", change.timed_key_bytes(), limits.change_max_bytes)?;
        change.check_counts()?;
        admit_sends(&change, has_waited, limits.account)?;

        let quota_bytes = limits.account.quota_bytes();
        let excess_bytes = change.excess_bytes(&self.data, quota_bytes);
        self.data.free_replies(excess_bytes, limits.now);

        if !change.fits(&self.data, quota_bytes, limits.now) {
            let cause = change.describe_excess(grant.partition, self.data.usage(), &limits.account.quota());
            return Err(CommitError::NoQuota(cause, change.needed_bytes(quota_bytes)));
        }

        Ok(Commit { large_state, ..self.append(grant, change.rows, body, limits.now, quota_bytes) })
    }

    fn newly_large_state(&self, turn: &FinishedTurn, change_max_bytes: usize) -> Option<(Arc<str>, usize)> {
        let Update::Set(state) = &turn.effects.state else { return None };
        let is_large = |state: &str| state.len() > change_max_bytes / 4 * 3;

        let has_passed = is_large(state) && !self.data.entry(&turn.key).state.as_deref().is_some_and(is_large);
        has_passed.then(|| (Arc::clone(&turn.key), state.len()))
    }

    /// Applies the rows, whose encoding is `body`, whatever the limits.
    pub(in crate::state) fn append(
        &mut self,
        grant: &Grant,
        rows: Vec<Row>,
        body: Bytes,
        now: Time,
        quota_bytes: u64,
    ) -> Commit {
        let version = self.next_version(grant);
        let mut commit = Commit::unchanged(version);

        for row in &rows {
            match row {
                Row::Message { message: Some(_), .. } => commit.has_messages = true,
                Row::Send(SendRow::Outgoing { target, .. }) => commit.has_sends |= self.new_targets.insert(*target),
                Row::State { key, .. } | Row::Timer { key, .. } | Row::NamedTimer { key, .. } => {
                    self.wake_watchers_of(key)
                }
                Row::Job(row) => {
                    commit.has_jobs |= matches!(row, JobRow::Stored { .. });
                    self.wake_watchers_of(row.key());
                }
                _ => {}
            }
        }

        self.data.apply(rows, version, now, generated_replies_max_bytes(quota_bytes));
        Commit { change: Some(ReplicatedChange { version, made: now, body }), ..commit }
    }
}

fn admit_sends(change: &PlannedChange, has_waited: bool, account: &MemoryAccount) -> Result<(), CommitError> {
    let Some(KeySend { from: key, .. }) = change.sends().next() else { return Ok(()) };

    let backlogs = account.backlogs();
    let Some(demand) = change.send_demand(&backlogs, has_waited) else { return Ok(()) };

    backlogs.admit(key, &demand).map_err(|shortage| CommitError::HeldUp(demand, shortage))
}

pub(in crate::state) fn encode_change(change: &[Row], max_bytes: usize) -> Result<Bytes, ServiceError> {
    let body = rows::encode(change).map_err(ServiceError::internal)?;
    check_size("the turn's state, reply, jobs, sends and messages", body.len(), max_bytes)?;

    Ok(body)
}

/// Fails unless `parts` of this size fit in one change.
pub(in crate::state) fn check_size(parts: &str, bytes: usize, max_bytes: usize) -> Result<(), ServiceError> {
    if bytes <= max_bytes {
        return Ok(());
    }

    let message = format!("{parts} have {bytes} bytes together, over the limit of {max_bytes} bytes");
    Err(ServiceError::nothing_changed(ErrorCode::TooLarge, message))
}
