//! Finds out whether a stream that the ring writes to keeps messages less safely than the ring keeps its own data.
//!
//! The ring's bucket shows how many replicas the servers allow, or the operator has chosen.

use serde_json::Value;

use super::stream::{StreamInfo, shell_word};
use crate::connect::{JetStreamError, StreamClient};
use crate::coord::nats::bucket_name;
use crate::types::RingName;

/// This many replicas survive the loss of any one disk.
const SAFE_REPLICAS: u64 = 3;

/// Says how the failure of one server would lose acknowledged messages, and what to do.
pub(crate) async fn find_weakness(
    client: &StreamClient,
    ring: &RingName,
    stream: &StreamInfo,
) -> Result<Option<String>, JetStreamError> {
    let name = &stream.name;
    let replicas = stream.config.num_replicas;

    if stream.is_volatile() {
        let remedy = "replace it by a stream with file storage and the default persist mode";
        return Ok(Some(format!("stream {name} can lose messages when its servers stop: {remedy}")));
    }

    if replicas >= SAFE_REPLICAS || !stream.is_in_cluster() {
        return Ok(None);
    }

    let bucket = StreamInfo::query(client, &format!("KV_{}", bucket_name(ring)), Value::Null).await?;
    let wanted = bucket.config.num_replicas.min(SAFE_REPLICAS);

    Ok((replicas < wanted).then(|| {
        let remedy = format!("run 'nats stream edit {} --replicas {wanted}'", shell_word(name));
        format!("stream {name} has {replicas} of {wanted} replicas, so it depends on one server's disk: {remedy}")
    }))
}
