//! Gives a resend the outcome of the attempt that is still running, if the service sets `Service::calls_per_key`.
//!
//! A router resends a slow call, because it cannot tell it from a lost one. A service records no outcome for a read or
//! a failure, so it would run such a call once for each resend.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Server;
use super::job::Job;
use super::response::ResponseTarget;
use crate::service::{Grant, Request};
use crate::types::{Epoch, PartitionId, RequestId, Time};

/// Further resends wait for the key like any other request, within the limits of its queue.
const RESENDS_MAX: usize = 16;

/// The requests of one partition that have an ID, from the start of their execution until their outcome is known.
#[derive(Debug, Default)]
pub(super) struct RunningAttempts(BTreeMap<RequestId, RunningAttempt>);

#[derive(Debug)]
struct RunningAttempt {
    request: Request,
    epoch: Epoch,
    resends: Vec<ResponseTarget>,
}

impl RunningAttempt {
    fn is_repeated_by(&self, job: &Job) -> bool {
        let id = |request: &Request| request.once.map(|dedup| dedup.id);
        let first = &self.request;
        let other = &job.request;

        id(other) == id(first)
            && job.epoch <= self.epoch
            && other.form == first.form
            && other.key == first.key
            && other.operation == first.operation
            && other.payload == first.payload
    }
}

impl RunningAttempts {
    /// Makes the job wait for the attempt that it repeats. Returns it if there is none.
    pub(super) fn join(&mut self, job: Job) -> Option<Job> {
        let attempt = job.request.once.and_then(|dedup| self.0.get_mut(&dedup.id));

        match attempt {
            Some(attempt) if attempt.is_repeated_by(&job) && attempt.resends.len() < RESENDS_MAX => {
                attempt.resends.push(job.answer);
                None
            }
            _ => Some(job),
        }
    }
}

/// An entry in [`RunningAttempts`]. It must not be dropped under the lock of the partition's slot.
pub(super) struct SharedAttempt {
    server: Arc<Server>,
    partition: PartitionId,
    /// `None` once the entry is removed.
    id: Option<RequestId>,
    /// The latest deadline of the resends that were queued. They are closer to the caller's own, because a router
    /// subtracts less for clock drift from a shorter time.
    pub(super) resend_deadline: Option<Time>,
}

impl SharedAttempt {
    /// Records a request that holds its key's permit, and takes its resends from the key's queue.
    pub(super) fn begin(server: &Arc<Server>, grant: &Grant, request: &Request) -> Option<Box<Self>> {
        let id = request.once?.id;
        let mut slot = server.slot(grant.partition)?;
        if slot.attempts.0.contains_key(&id) {
            return None;
        }

        let mut attempt = RunningAttempt { request: request.clone(), epoch: grant.epoch(), resends: Vec::new() };
        let queued = slot.keys.take_of_key(&request.key, |job| attempt.is_repeated_by(job));
        let resend_deadline = queued.iter().map(|(job, _memory)| job.deadline).max();

        attempt.resends.extend(queued.into_iter().map(|(job, _memory)| job.answer));
        slot.attempts.0.insert(id, attempt);

        Some(Box::new(Self { server: Arc::clone(server), partition: grant.partition, id: Some(id), resend_deadline }))
    }

    /// Ends the attempt, and returns the callers that wait for its outcome besides its own.
    pub(super) fn finish(&mut self) -> Vec<ResponseTarget> {
        let remove = |id| self.server.slot(self.partition)?.attempts.0.remove(&id);

        self.id.take().and_then(remove).map(|attempt| attempt.resends).unwrap_or_default()
    }
}

impl Drop for SharedAttempt {
    fn drop(&mut self) {
        self.finish();
    }
}
