//! The reports and queries that are the same for every service, whether the cache or a sidecar's worker.

use bytes::Bytes;
use serde_json::{Map, Value};

use super::bodies;
use super::metrics::{consumer_metrics, health_metrics, node_gauges};
use super::view::{NodeView, OwnerView};
use crate::cache::json::strip_bom;
use crate::cache::plain::parse_key;
use crate::journal::JournalQuery;
use crate::metrics::{Metrics, SampledMetric};
use crate::node::Ring;
use crate::service::ServiceError;
use crate::types::{Epoch, describe_json_error, parse_json_object};

pub(super) const ALERTS: &str = "alerts";
pub(super) const JOURNAL: &str = "journal";

pub(super) fn owner_view(ring: &Ring, key: &[u8]) -> OwnerView {
    let partition = ring.partition_for(key);
    let route = ring.route(partition);
    let epoch = route.as_ref().map_or(Epoch::ZERO, |route| route.epoch);
    let replicas = ring.replicas(partition);
    let owner = route.map(|route| route.owner.node);
    let waits = ring.waits(partition);
    let suspended = ring.suspended();

    OwnerView { partition, owner, epoch, replicas, waits, suspended }
}

pub(super) fn metrics_text(
    ring: &Ring,
    metrics: &Metrics,
    of_cache: Vec<SampledMetric>,
    of_service: Vec<SampledMetric>,
) -> String {
    let status = ring.status();
    let mut extra = health_metrics(&ring.health(), &status);
    extra.extend(ring.consumer_report().iter().flat_map(consumer_metrics));
    extra.extend(of_service);

    metrics.encode_with(&node_gauges(&status, ring.dropped_messages(), ring.resends(), of_cache), &extra)
}

/// Handles a query that needs no I/O. `known` lists all of the node's queries.
pub(super) fn answer_query(
    view: &dyn NodeView,
    known: &[&str],
    query: &str,
    payload: &[u8],
) -> Result<Bytes, ServiceError> {
    let text = match query {
        // The key came from JSON, so it is valid UTF-8.
        "owner" => bodies::owner(view, &String::from_utf8_lossy(&parse_key(query, payload)?)),
        "stats" => bodies::stats(view),
        ALERTS => bodies::to_json(&view.health()),
        "ring" => bodies::ring(&view.status()),
        other if known.contains(&other) => {
            let message = format!("'{other}' is served only on <ring>.{other}, without a key in the subject");
            return Err(ServiceError::bad_request(message));
        }
        other => return Err(ServiceError::bad_request(format!("unknown query '{other}'"))),
    };

    Ok(text.into())
}

/// Handles a journal query. The payload is empty, or a JSON object with the same fields as the HTTP parameters.
pub(super) async fn journal(ring: &Ring, payload: &[u8]) -> Result<Bytes, ServiceError> {
    let fields: Map<String, Value> = match strip_bom(payload).trim_ascii() {
        [] => Map::new(),
        json => parse_json_object(json).map_err(|error| {
            let cause = describe_json_error(json, &error);
            ServiceError::bad_request(format!("journal: expected a JSON object: {cause}"))
        })?,
    };

    let parameters = fields.into_iter().filter_map(|(name, value)| match value {
        Value::Null => None,
        Value::String(text) => Some((name, text)),
        other => Some((name, other.to_string())),
    });

    let query = JournalQuery::parse(parameters, |key| ring.partition_for(key))?;
    Ok(bodies::to_json(&ring.journal(&query).await?).into())
}
