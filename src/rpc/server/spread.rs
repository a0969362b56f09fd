//! Has other threads execute reads that have piled up behind the one reader of a subject.

use std::sync::Arc;

use super::{Decision, Job, Server};
use crate::service::Grant;

/// So many are worth a task.
const GROUP_READS: usize = 16;

/// Reads that were admitted, and count as running. Those left when it is dropped are executed on the spot.
pub(crate) struct ReadGroup {
    server: Arc<Server>,
    reads: Vec<(Grant, Job)>,
}

impl ReadGroup {
    pub(crate) fn new(server: &Arc<Server>) -> Self {
        Self { server: Arc::clone(server), reads: Vec::new() }
    }

    /// As [`Server::dispatch`]. Writes are executed at once, in the order in which they came.
    pub(crate) async fn dispatch(&mut self, job: Job) {
        let sending = match self.server.decide(job) {
            Decision::Run(grant, job) if self.server.parts.service.only_reads(&job.request.operation) => {
                return self.add(grant, job);
            }
            decision => self.server.carry_out(decision),
        };
        if let Some(sending) = sending {
            sending.await;
        }
    }

    fn add(&mut self, grant: Grant, job: Job) {
        self.reads.push((grant, job));
        if self.reads.len() == GROUP_READS {
            let reads = std::mem::replace(&mut self.reads, Vec::with_capacity(GROUP_READS));
            let full = Self { server: Arc::clone(&self.server), reads };
            self.server.parts.process.spawn_on(&self.server.tasks, async move { drop(full) });
        }
    }
}

impl Drop for ReadGroup {
    fn drop(&mut self) {
        self.reads.drain(..).for_each(|(grant, job)| self.server.run(grant, job));
    }
}
