//! Fails over plain clients' reads when the owner that they were forwarded to is down.
//!
//! The owner replies directly to the client, so the forwarding node would not notice a dead owner and the client would
//! time out. While it forwards reads, the node therefore probes the owner periodically. If a probe fails, replicas
//! serve the reads forwarded since the previous probe, and new reads for a short time. Start at
//! `Entrance::dispatch_read`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;

use super::entrance::Entrance;
use crate::rpc::server::{Answer, Job, Refusal, Server, plain_message};
use crate::rpc::subject::Intent;
use crate::rpc::{Bus, RequestError, Route, Router, stale_seconds, with_stale};
use crate::service::{Request, ServiceError};
use crate::types::{Clock, Epoch, NodeId, PartitionId, ReadFrom, Time};

/// Interval between probes of an owner.
const ASKED_EVERY: Duration = Duration::from_millis(100);
/// Timeout for each of two probe attempts. An owner sending full syncs on a busy machine may take half a second.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long an owner is presumed down before reads are forwarded to it again.
const GONE_FOR: Duration = Duration::from_millis(500);
/// Maximum reads tracked per owner. Further reads are forwarded without failover.
const REMEMBERED_MAX: usize = 4096;
/// Maximum concurrent replica reads.
const AT_ONCE: usize = 256;
/// Maximum concurrent reads through the near cache. Further reads are forwarded.
const THROUGH_AT_ONCE: usize = 1024;
/// Marks a response that may be stale, and gives the bound in seconds.
const STALE_HEADER: &str = "Nats-Ring-Stale";

/// Payload of a status request that asks only for an empty reply. Nodes on the first release reply with their full
/// status.
pub(super) const IS_ANYBODY_THERE: &[u8] = b"?";

struct HandedOn {
    partition: PartitionId,
    request: Request,
    deadline: Time,
    client: String,
}

#[derive(Default)]
struct HandedTo {
    /// Reads forwarded since the last probe.
    given: Vec<HandedOn>,
    /// Whether a probe task is running.
    is_asked: bool,
    gone_until: Time,
}

pub(super) struct PlainReads {
    router: Arc<Router>,
    bus: Arc<dyn Bus>,
    clock: Arc<dyn Clock>,
    owners: Mutex<BTreeMap<NodeId, HandedTo>>,
    under_way: Semaphore,
    /// Limits concurrent reads through the near cache.
    through: Arc<Semaphore>,
}

/// How to route a read.
enum Way {
    HandOn,
    /// Forward the read, and start a probe task for its owner.
    HandOnAndAsk,
    AskCopies(Box<HandedOn>),
}

impl Entrance {
    /// Dispatches a plain read to the near cache, a replica or the owner, with failover if the owner is down.
    pub(super) async fn dispatch_read(&self, job: Job) {
        let from = self.table.reads_from();
        let route = self.table.route(job.partition).filter(|route| route.owner != self.me && from != ReadFrom::Owner);
        if let (Some(route), Answer::Plain(client)) = (route, &job.answer) {
            let reads = Arc::clone(&self.plain_reads);
            let through = self.queries.answers.get().and_then(|queries| queries.read_through(&job.request));
            if let Some(through) = through
                && let Ok(permit) = Arc::clone(&reads.through).try_acquire_owned()
            {
                let (bus, client) = (Arc::clone(&self.bus), client.clone());
                return self.tasks.once(async move {
                    answer(&*bus, client, through.await).await;
                    drop(permit);
                });
            }
            let is_asked_for =
                || self.queries.answers.get().is_some_and(|queries| queries.is_for_nearest(&job.request));
            if (matches!(from, ReadFrom::Nearest | ReadFrom::Any) || is_asked_for())
                && let Some((reply, age)) = reads.router.read_here(job.partition, &job.request, job.deadline)
            {
                return answer(&*self.bus, client.clone(), Ok((reply.payload, Some(age)))).await;
            }
            match reads.way_to(&route.owner, &job, client) {
                Way::HandOn => {}
                Way::HandOnAndAsk => {
                    let server = Arc::clone(&self.server);
                    self.tasks.once(async move { reads.look_after(route, server).await });
                }
                Way::AskCopies(read) => {
                    let server = Arc::clone(&self.server);
                    return self.tasks.once(async move {
                        if !reads.ask_copies(&read).await {
                            // No replica responded, so wait for the next owner like any other request.
                            server.dispatch(job).await;
                        }
                    });
                }
            }
        }
        self.server.dispatch(job).await;
    }
}

impl PlainReads {
    pub(super) fn new(router: Arc<Router>, bus: Arc<dyn Bus>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let through = Arc::new(Semaphore::new(THROUGH_AT_ONCE));
        Arc::new(Self { router, bus, clock, owners: Mutex::default(), under_way: Semaphore::new(AT_ONCE), through })
    }

    fn owners(&self) -> MutexGuard<'_, BTreeMap<NodeId, HandedTo>> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn way_to(&self, owner: &NodeId, job: &Job, client: &str) -> Way {
        let (partition, deadline) = (job.partition, job.deadline);
        let read = || HandedOn { partition, request: job.request.clone(), deadline, client: client.to_owned() };
        let now = self.clock.now();
        let mut owners = self.owners();
        if !owners.contains_key(owner) {
            owners.insert(owner.clone(), HandedTo::default());
        }
        let Some(owner) = owners.get_mut(owner) else { return Way::HandOn };
        if now < owner.gone_until {
            return Way::AskCopies(Box::new(read()));
        }
        if owner.given.len() < REMEMBERED_MAX {
            owner.given.push(read());
        }
        if std::mem::replace(&mut owner.is_asked, true) { Way::HandOn } else { Way::HandOnAndAsk }
    }

    /// Probes an owner for as long as reads are forwarded to it.
    async fn look_after(&self, route: Route, server: Arc<Server>) {
        loop {
            tokio::time::sleep(ASKED_EVERY).await;
            let Some(given) = self.take_given(&route.owner) else { return };
            if self.is_there(&route).await {
                continue;
            }
            let gone_until = self.clock.now() + GONE_FOR;
            if let Some(owner) = self.owners().get_mut(&route.owner) {
                owner.gone_until = gone_until;
            }
            futures::future::join_all(given.into_iter().map(|read| self.ask_others(read, &route, &server))).await;
        }
    }

    /// Retries a read whose owner is down. Prefers a new owner, if there is one, to avoid a needlessly stale response.
    async fn ask_others(&self, read: HandedOn, gone: &Route, server: &Arc<Server>) {
        let owner = self.router.table().route(read.partition).map(|route| route.owner);
        if owner.is_none_or(|owner| owner == gone.owner) && self.ask_copies(&read).await {
            return;
        }
        let HandedOn { partition, request, deadline, client } = read;
        let answer = Answer::Plain(client);
        server.dispatch(Job { partition, epoch: Epoch::ZERO, hops: 0, request, trace: None, deadline, answer }).await;
    }

    /// Probes the owner. Only a second timeout counts as failure, because a busy node may respond late.
    async fn is_there(&self, route: &Route) -> bool {
        let subject = Intent::Status.at(&route.subject);
        for _ in 0..2 {
            let asked = Bytes::from_static(IS_ANYBODY_THERE);
            match self.bus.request(&subject, Vec::new(), asked, PATIENCE).await {
                Ok(_) => return true,
                Err(RequestError::Timeout(..)) => {}
                Err(_) => return false,
            }
        }
        false
    }

    /// Takes the reads forwarded since the last call. Returns `None` if there were none, which ends the probing.
    fn take_given(&self, id: &NodeId) -> Option<Vec<HandedOn>> {
        let now = self.clock.now();
        let mut owners = self.owners();
        let owner = owners.get_mut(id)?;
        if !owner.given.is_empty() {
            return Some(std::mem::take(&mut owner.given));
        }
        owner.is_asked = false;
        // Remove idle entries, or those of departed nodes would stay forever.
        owners.retain(|_, owner| owner.is_asked || now < owner.gone_until);
        None
    }

    /// Serves a read from a replica, and returns whether one responded.
    async fn ask_copies(&self, read: &HandedOn) -> bool {
        let Ok(_permit) = self.under_way.acquire().await else { return false };
        let answer = self.router.read_copies(read.partition, &read.request, read.deadline).await;
        let Some((reply, age)) = answer else { return false };
        self::answer(&*self.bus, read.client.clone(), Ok((reply.payload, Some(age)))).await;
        true
    }
}

/// Responds to a plain client, marking the response if it may be stale.
async fn answer(bus: &dyn Bus, client: String, answer: Result<(Bytes, Option<Duration>), ServiceError>) {
    let message = match answer {
        Ok((payload, Some(age))) => {
            let mut message = plain_message(client, Ok(with_stale(payload, age)));
            message.headers.push((STALE_HEADER.to_owned(), stale_seconds(age).to_string()));
            message
        }
        Ok((payload, None)) => plain_message(client, Ok(payload)),
        Err(error) => plain_message(client, Err(Refusal::Service(error))),
    };
    if let Err(error) = bus.answer(message).await {
        tracing::debug!(%error, "failed to send a response");
    }
}
