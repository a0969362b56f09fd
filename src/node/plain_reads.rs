//! Plain clients' reads that were handed on to owners which may be gone.
//!
//! A node hands a plain request on and hears no more of it: the owner answers the client. So of a dead owner nobody would tell, and its
//! clients would wait in vain. While reads are handed on to an owner, it is therefore asked every so often whether it is there. Where it
//! is not, copies answer what it was given since it was asked last, and what comes next, for a moment.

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

/// How often an owner is asked that reads are handed on to.
const ASKED_EVERY: Duration = Duration::from_millis(100);
/// How long it has to answer, twice: one that sends copies on a busy machine may take half a second.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long it is taken to be gone before it is given reads again.
const GONE_FOR: Duration = Duration::from_millis(500);
/// Reads that are remembered for one owner; those beyond are handed on as well, and looked after by nobody.
const REMEMBERED_MAX: usize = 4096;
/// Reads that copies are asked for at a time.
const AT_ONCE: usize = 256;
/// Reads that go through the near cache at a time; those beyond are handed on.
const THROUGH_AT_ONCE: usize = 1024;
/// Says that an answer is a copy's, and how many seconds older than the owner's it may be.
const STALE_HEADER: &str = "Nats-Ring-Stale";

/// Asks a node for an answer, and nothing in it. Nodes of the first release tell all they know.
pub(super) const IS_ANYBODY_THERE: &[u8] = b"?";

/// A read that was handed on.
struct HandedOn {
    partition: PartitionId,
    request: Request,
    deadline: Time,
    client: String,
}

#[derive(Default)]
struct HandedTo {
    /// Since it answered last.
    given: Vec<HandedOn>,
    /// Whether somebody asks it every so often.
    is_asked: bool,
    gone_until: Time,
}

pub(super) struct PlainReads {
    router: Arc<Router>,
    bus: Arc<dyn Bus>,
    clock: Arc<dyn Clock>,
    owners: Mutex<BTreeMap<NodeId, HandedTo>>,
    under_way: Semaphore,
    /// Reads that this node's near cache answers, or asks owners for.
    through: Arc<Semaphore>,
}

/// What is done with a read.
enum Way {
    HandOn,
    /// And somebody has to ask its owner every so often from now on.
    HandOnAndAsk,
    AskCopies(Box<HandedOn>),
}

impl Entrance {
    /// Hands a plain read on, and sees to it that somebody answers.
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
                            // It waits for the next owner like any other request.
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

    /// Asks an owner whether it is there for as long as it is given reads.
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

    /// A read that was handed on to an owner which is gone. Where there is another one by now, whether the one before left or died, that one
    /// is asked: nobody is told anything old who need not be.
    async fn ask_others(&self, read: HandedOn, gone: &Route, server: &Arc<Server>) {
        let owner = self.router.table().route(read.partition).map(|route| route.owner);
        if owner.is_none_or(|owner| owner == gone.owner) && self.ask_copies(&read).await {
            return;
        }
        let HandedOn { partition, request, deadline, client } = read;
        let answer = Answer::Plain(client);
        server.dispatch(Job { partition, epoch: Epoch::ZERO, hops: 0, request, trace: None, deadline, answer }).await;
    }

    /// Silence counts once it comes twice: a busy node may be late.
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

    /// What an owner was given since this was asked last; `None` where it is not to be asked any more.
    fn take_given(&self, id: &NodeId) -> Option<Vec<HandedOn>> {
        let now = self.clock.now();
        let mut owners = self.owners();
        let owner = owners.get_mut(id)?;
        if !owner.given.is_empty() {
            return Some(std::mem::take(&mut owner.given));
        }
        owner.is_asked = false;
        // Of former nodes nobody asks any more.
        owners.retain(|_, owner| owner.is_asked || now < owner.gone_until);
        None
    }

    /// Whether a copy answered.
    async fn ask_copies(&self, read: &HandedOn) -> bool {
        let Ok(_permit) = self.under_way.acquire().await else { return false };
        let answer = self.router.read_copies(read.partition, &read.request, read.deadline).await;
        let Some((reply, age)) = answer else { return false };
        self::answer(&*self.bus, read.client.clone(), Ok((reply.payload, Some(age)))).await;
        true
    }
}

/// Answers a plain client, and says where the answer may be old.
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
