//! Queries each live node for state that is not in the bucket: its status, its memory, and whether it has paused.
//!
//! A node that does not respond in time (frozen or isolated) is only listed as silent.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use serde::de::IgnoredAny;

use super::bucket::{LeaseObservation, RingBucket};
use super::bucket_view::BucketView;
use super::error::AdminError;
use super::failing_logs::LogProblems;
use super::overview::overview;
use super::projection::MemoryReports;
use super::types::{NodeOverview, Overview};
use crate::coord::{MemberState, PlanMember};
use crate::rpc::status::{SHUTTING_DOWN, StatusAnswer};
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, MEMORY_QUERY, Message, RequestError, WithLogProblem};
use crate::types::{NodeId, NodeName, RingName};

/// Short, because nodes serve the status from memory.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_QUERIES: usize = 64;

/// Marks the members other than `node` that are waiting out their drain delay as draining, which the bucket does not
/// show yet.
pub(super) async fn mark_shutting_down(bus: &dyn Bus, bucket: &RingBucket, view: &mut BucketView, node: &NodeName) {
    let mut others = overview(&bucket.ring, view, &LeaseObservation::default());
    others.nodes.retain(|other| other.node != *node);

    for (name, status) in query_live(bus, &bucket.ring, bucket.timeout, &others).await {
        if status.is_some_and(|status| status.not_ready.as_deref() == Some(SHUTTING_DOWN))
            && let Some(member) = view.members.get_mut(&name)
        {
            member.state = MemberState::Draining;
        }
    }
}

/// The responses to a query of the live nodes' memory, which also name failing logs.
#[derive(Default)]
pub(super) struct CollectedMemory {
    /// From the nodes that have a memory limit.
    pub(super) reports: MemoryReports,
    pub(super) log_problems: LogProblems,
    timed_out: BTreeSet<NodeName>,
}

impl CollectedMemory {
    /// A node without whose figures the others' do not show that entries fit.
    pub(super) fn missing_node(&self) -> Option<&NodeName> {
        if self.reports.is_empty() { None } else { self.timed_out.first() }
    }
}

pub(super) async fn collect_memory(bus: &dyn Bus, bucket: &RingBucket, view: &BucketView) -> CollectedMemory {
    let query = |member: PlanMember| async move { (query_detail(bus, bucket, &member.id, MEMORY_QUERY).await, member) };
    let queries = Vec::from_iter(view.live_members().into_iter().map(query));
    let mut responses = futures::stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    let mut collected = CollectedMemory::default();

    while let Some((response, PlanMember { id, draining, .. })) = responses.next().await {
        match response {
            Ok(message) => {
                let log_problem = decode_log_problem(&message.payload);
                collected.log_problems.extend(log_problem.map(|problem| (id.node.clone(), problem)));

                collected.reports.extend(serde_json::from_slice(&message.payload).ok().map(|report| (id.node, report)));
            }
            Err(RequestError::Timeout(..)) if !draining => _ = collected.timed_out.insert(id.node),
            Err(_) => {}
        }
    }

    collected
}

fn decode_log_problem(payload: &[u8]) -> Option<String> {
    serde_json::from_slice::<WithLogProblem<IgnoredAny>>(payload).ok()?.log_problem
}

/// Asks twice, so that one lost message does not fail a command.
async fn query_detail(
    bus: &dyn Bus,
    bucket: &RingBucket,
    id: &NodeId,
    query: &'static [u8],
) -> Result<Message, RequestError> {
    let subject = Intent::Status.at(&subject::node(&bucket.ring, id));
    let timeout = STATUS_TIMEOUT.min(bucket.timeout);
    let request = || bus.request(&subject, Vec::new(), Bytes::from_static(query), timeout);

    match request().await {
        Err(RequestError::Timeout(..)) => request().await,
        response => response,
    }
}

/// Whether all live nodes confirm that they handle no stream messages.
#[cfg(feature = "cli")]
pub(super) async fn confirm_pause(bus: &dyn Bus, bucket: &RingBucket, view: &BucketView) -> bool {
    let query = |member: PlanMember| async move {
        let response = query_detail(bus, bucket, &member.id, crate::rpc::status::PAUSE_QUERY).await;
        response.is_ok_and(|message| serde_json::from_slice(&message.payload).unwrap_or(false))
    };

    let queries = Vec::from_iter(view.live_members().into_iter().map(query));
    futures::stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).all(std::future::ready).await
}

pub(super) async fn query_live(
    bus: &dyn Bus,
    ring: &RingName,
    timeout: Duration,
    overview: &Overview,
) -> Vec<(NodeName, Option<StatusAnswer>)> {
    let live: Vec<NodeOverview> = overview.nodes.iter().filter(|node| node.state.is_live()).cloned().collect();
    let queries = live.into_iter().map(|node| query_node(bus, ring, timeout, node));
    futures::stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES).collect().await
}

async fn query_node(
    bus: &dyn Bus,
    ring: &RingName,
    timeout: Duration,
    node: NodeOverview,
) -> (NodeName, Option<StatusAnswer>) {
    let node_subject = subject::node_with_token(ring, &node.node, &node.incarnation);
    let subject = Intent::Status.at(&node_subject);
    let response = bus.request(&subject, Vec::new(), Bytes::new(), STATUS_TIMEOUT.min(timeout)).await;
    let no_response = |reason| AdminError::NoAnswer { node: node.node.clone(), reason };
    let response = response.map_err(|error| no_response(error.to_string()));
    let status = response.and_then(|response| StatusAnswer::decode(&response.payload).map_err(no_response));

    if let Err(error) = &status {
        tracing::debug!(%error, "node did not report its status");
    }

    (node.node, status.ok())
}
