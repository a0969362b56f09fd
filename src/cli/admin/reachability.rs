//! Finds the nodes that own partitions but cannot be reached over NATS, for `status`.

use bytes::Bytes;
use futures::StreamExt;

use crate::admin::{NodeOverview, NodeState, Overview};
use crate::cli::common::client::ClientArgs;
use crate::connect::{Connection, Probe};
use crate::rpc::nats::NatsBus;
use crate::rpc::status::{StatusAnswer, UNREACHABLE_PREFIX};
use crate::rpc::subject::{self, Intent};
use crate::rpc::{Bus, RequestError};
use crate::types::RingName;

const MAX_CONCURRENT_QUERIES: usize = 256;

/// Describes each active owner that has no subscription, does not respond within `--timeout`, or reports that its
/// self-probe fails. Returns none if this user may not query nodes.
pub(super) async fn unreachable_nodes(
    connection: &Connection,
    client: &ClientArgs,
    overview: &Overview,
) -> Vec<String> {
    let bus = NatsBus::new(connection.clone());
    let owners = overview.nodes.iter().filter(|node| node.state == NodeState::Active && node.owned > 0);
    let queries: Vec<_> = owners.map(|node| describe_if_unreachable(&bus, client, node)).collect();
    let problems = futures::stream::iter(queries).buffered(MAX_CONCURRENT_QUERIES).filter_map(std::future::ready);
    let node_subjects = format!("{}.node.", client.platform);

    tokio::select! {
        problems = problems.collect() => problems,
        () = connection.wait_for_denial(&node_subjects) => Vec::new(),
    }
}

/// Changes server if only another one reaches the node, and returns whether it did.
pub(super) async fn move_to_node(connection: &Connection, ring: &RingName, node: &NodeOverview) -> bool {
    connection.move_if_unanswered(&Probe::new(status_subject(ring, node))).await
}

fn status_subject(ring: &RingName, node: &NodeOverview) -> String {
    Intent::Status.at(&subject::node_with_token(ring, &node.node, &node.incarnation))
}

async fn describe_if_unreachable(bus: &NatsBus, client: &ClientArgs, node: &NodeOverview) -> Option<String> {
    let subject = status_subject(&client.platform, node);
    let reason = match bus.request(&subject, Vec::new(), Bytes::new(), client.timeout()).await {
        Ok(response) => {
            StatusAnswer::decode(&response.payload).ok()?.not_ready?.strip_prefix(UNREACHABLE_PREFIX)?.to_owned()
        }
        Err(RequestError::NoResponders(_)) => "it has stopped, or has lost its subscriptions".to_owned(),
        Err(RequestError::Timeout(_, waited)) => format!("no response within {waited:?}"),
        Err(RequestError::NotSent(_)) => return None,
    };

    Some(format!("node {} is {UNREACHABLE_PREFIX}{reason}", node.node))
}
