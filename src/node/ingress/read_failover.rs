//! Fails over plain clients' reads when the owner that they were forwarded to is down.
//!
//! The owner replies directly to the client, so the forwarding node would not notice a dead owner and the client would
//! time out. While it forwards reads, the node therefore probes the owner periodically. If a probe fails, replicas
//! serve the reads forwarded since the previous probe, and new reads for a short time. Start at
//! `Ingress::dispatch_read` in `plain`, which calls `ReadFailover::route_read`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::rpc::server::{Job, Refusal, ResponseTarget, Server, plain_message, respond_plain};
use crate::rpc::subject::Intent;
use crate::rpc::{Bus, RequestError, Route, Router, stale_seconds, with_stale};
use crate::service::{Request, ServiceError};
use crate::types::{Clock, Epoch, NodeId, PartitionId, Time};

/// Interval between probes of an owner.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for each probe attempt. An owner sending full syncs on a busy machine may take half a second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_ATTEMPTS: u32 = 2;
/// How long an owner is presumed down before reads are forwarded to it again.
const PRESUMED_DOWN_FOR: Duration = Duration::from_millis(500);
/// Maximum reads tracked per owner. Further reads are forwarded without failover.
const MAX_TRACKED_READS: usize = 4096;
/// Maximum concurrent replica reads.
const MAX_REPLICA_READS: usize = 256;
/// Maximum concurrent reads through the near cache. Further reads are forwarded.
const MAX_NEAR_CACHE_READS: usize = 1024;
/// Marks a response that may be stale, and gives the bound in seconds.
const STALE_HEADER: &str = "Nats-Ring-Stale";

/// Payload of a request to a node that asks only for an empty reply.
pub(in crate::node) const LIVENESS_PROBE: &[u8] = b"?";

/// A read that was forwarded to its owner, retained in case it must fail over.
pub(super) struct ForwardedRead {
    partition: PartitionId,
    request: Request,
    deadline: Time,
    /// The client's reply subject.
    client: String,
}

#[derive(Default)]
struct OwnerProbeState {
    /// Reads forwarded since the last probe.
    forwarded: Vec<ForwardedRead>,
    /// Whether a probe task is running.
    is_probed: bool,
    /// The owner is presumed down until this time.
    down_until: Time,
}

/// The probing state of the owners that this node forwards reads to.
pub(in crate::node) struct ReadFailover {
    pub(super) router: Arc<Router>,
    bus: Arc<dyn Bus>,
    clock: Arc<dyn Clock>,
    owners: Mutex<BTreeMap<NodeId, OwnerProbeState>>,
    replica_permits: Semaphore,
    /// Limits concurrent reads through the near cache.
    pub(super) near_cache_permits: Arc<Semaphore>,
}

/// How to route a read.
pub(super) enum ReadRouting {
    /// Forward the read to its owner, which is already being probed.
    Forward,
    /// Forward the read, and start a probe task for its owner.
    ForwardAndProbe,
    /// The owner is presumed down, so read from a replica.
    ReadReplicas(Box<ForwardedRead>),
}

impl ReadFailover {
    pub(in crate::node) fn new(router: Arc<Router>, bus: Arc<dyn Bus>, clock: Arc<dyn Clock>) -> Arc<Self> {
        let near_cache_permits = Arc::new(Semaphore::new(MAX_NEAR_CACHE_READS));
        Arc::new(Self {
            router,
            bus,
            clock,
            owners: Mutex::default(),
            replica_permits: Semaphore::new(MAX_REPLICA_READS),
            near_cache_permits,
        })
    }

    fn owners(&self) -> MutexGuard<'_, BTreeMap<NodeId, OwnerProbeState>> {
        self.owners.lock()
    }

    /// Chooses the route for a read, and tracks the read if it is forwarded.
    pub(super) fn route_read(&self, owner: &NodeId, job: &Job, client: &str) -> ReadRouting {
        let partition = job.partition;
        let deadline = job.deadline;
        let read = || ForwardedRead { partition, request: job.request.clone(), deadline, client: client.to_owned() };
        let now = self.clock.now();
        let mut owners = self.owners();

        if !owners.contains_key(owner) {
            owners.insert(owner.clone(), OwnerProbeState::default());
        }

        let Some(owner) = owners.get_mut(owner) else { return ReadRouting::Forward };

        if now < owner.down_until {
            return ReadRouting::ReadReplicas(Box::new(read()));
        }

        if owner.forwarded.len() < MAX_TRACKED_READS {
            owner.forwarded.push(read());
        }

        if std::mem::replace(&mut owner.is_probed, true) { ReadRouting::Forward } else { ReadRouting::ForwardAndProbe }
    }

    /// Probes an owner for as long as reads are forwarded to it.
    pub(super) async fn probe_owner(&self, route: Route, server: Arc<Server>) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let Some(forwarded) = self.take_forwarded(&route.owner) else { return };

            if self.is_alive(&route).await {
                continue;
            }

            let down_until = self.clock.now() + PRESUMED_DOWN_FOR;

            if let Some(owner) = self.owners().get_mut(&route.owner) {
                owner.down_until = down_until;
            }

            futures::future::join_all(forwarded.into_iter().map(|read| self.fail_over(read, &route, &server))).await;
        }
    }

    /// Retries a read whose owner is down. Prefers a new owner, if there is one, to avoid a needlessly stale response.
    async fn fail_over(&self, read: ForwardedRead, failed: &Route, server: &Arc<Server>) {
        let owner = self.router.table().route(read.partition).map(|route| route.owner);
        if owner.is_none_or(|owner| owner == failed.owner) && self.read_replicas(&read).await {
            return;
        }

        let ForwardedRead { partition, request, deadline, client } = read;
        let target = ResponseTarget::Plain(client);
        server
            .dispatch(Job { partition, epoch: Epoch::ZERO, hops: 0, request, trace: None, deadline, answer: target })
            .await;
    }

    /// Probes the owner. Only a second timeout counts as failure, because a busy node may respond late.
    async fn is_alive(&self, route: &Route) -> bool {
        let subject = Intent::Status.at(&route.subject);
        for _ in 0..PROBE_ATTEMPTS {
            let probe = Bytes::from_static(LIVENESS_PROBE);
            match self.bus.request(&subject, Vec::new(), probe, PROBE_TIMEOUT).await {
                Ok(_) => return true,
                Err(RequestError::Timeout(..)) => {}
                Err(_) => return false,
            }
        }

        false
    }

    /// Takes the reads forwarded since the last call. Returns `None` if there were none, which ends the probing.
    fn take_forwarded(&self, id: &NodeId) -> Option<Vec<ForwardedRead>> {
        let now = self.clock.now();
        let mut owners = self.owners();
        let owner = owners.get_mut(id)?;

        if !owner.forwarded.is_empty() {
            return Some(std::mem::take(&mut owner.forwarded));
        }

        owner.is_probed = false;

        // Forget owners that are neither probed nor presumed down, or departed nodes would stay in the map forever.
        owners.retain(|_, owner| owner.is_probed || now < owner.down_until);
        None
    }

    /// Serves a read from a replica, and returns whether one responded.
    pub(super) async fn read_replicas(&self, read: &ForwardedRead) -> bool {
        let Ok(_permit) = self.replica_permits.acquire().await else { return false };

        let result = self.router.read_from_replicas(read.partition, &read.request, read.deadline).await;
        let Some((reply, age)) = result else { return false };

        respond_to_read(&*self.bus, read.client.clone(), Ok((reply.payload, Some(age)))).await;
        true
    }
}

/// Responds to a plain client, marking the response if it may be stale.
pub(super) async fn respond_to_read(
    bus: &dyn Bus,
    client: String,
    result: Result<(Bytes, Option<Duration>), ServiceError>,
) {
    let message = match result {
        Ok((payload, Some(age))) => {
            let mut message = plain_message(client, Ok(with_stale(payload, age)));
            message.headers.push((STALE_HEADER.to_owned(), stale_seconds(age).to_string()));
            message
        }
        Ok((payload, None)) => plain_message(client, Ok(payload)),
        Err(error) => plain_message(client, Err(Refusal::Service(error))),
    };

    respond_plain(bus, message, || true).await;
}
