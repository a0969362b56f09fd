//! The demo's test data: a few entries in every partition, written and read over HTTP.

use std::net::SocketAddr;

use futures::StreamExt;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::cli::common::http_client::NodeHttpClient;
use crate::types::{KeyHash, PartitionCount, parse_json_value};

const KEYS_PER_PARTITION: usize = 5;
/// Maximum number of requests in flight.
const CONCURRENCY: usize = 16;

/// Keys, by partition.
pub(super) struct DemoEntries {
    keys: Vec<Vec<String>>,
}

/// Results of a round of reads.
#[derive(Debug, Default)]
pub(super) struct ReadResults {
    pub(super) correct: usize,
    /// Keys reported as not found.
    pub(super) missing: Vec<String>,
    /// Wrong values and errors.
    pub(super) wrong: Vec<String>,
}

impl DemoEntries {
    /// Picks the first `KEYS_PER_PARTITION` keys of the form `user:N` that hash to each partition.
    pub(super) fn new() -> Self {
        let count = PartitionCount::DEFAULT;
        let mut keys = vec![Vec::new(); count.ids().len()];
        let mut unfilled = keys.len();

        for key in (1..).map(|number: u32| format!("user:{number}")) {
            let partition_keys = &mut keys[KeyHash::Xxh3.partition(key.as_bytes(), count).index()];
            if partition_keys.len() < KEYS_PER_PARTITION {
                partition_keys.push(key);
                unfilled -= usize::from(partition_keys.len() == KEYS_PER_PARTITION);
            }

            if unfilled == 0 {
                break;
            }
        }

        Self { keys }
    }

    pub(super) fn all(&self) -> Vec<&str> {
        self.keys.iter().flatten().map(String::as_str).collect()
    }

    /// Keys in the partitions that satisfy `include`.
    pub(super) fn in_partitions(&self, include: impl Fn(usize) -> bool) -> Vec<&str> {
        let chosen = self.keys.iter().enumerate().filter(|(partition, _)| include(*partition));
        chosen.flat_map(|(_, keys)| keys).map(String::as_str).collect()
    }

    /// One key of each partition.
    pub(super) fn one_per_partition(&self) -> Vec<&str> {
        self.keys.iter().filter_map(|keys| keys.first()).map(String::as_str).collect()
    }
}

fn value(key: &str) -> Value {
    json!({ "name": format!("the value of {key}") })
}

/// Writes the keys, round-robin over the nodes.
pub(super) async fn set(http: &NodeHttpClient, nodes: &[SocketAddr], keys: &[&str]) -> Result<(), String> {
    let requests = keys.iter().zip(nodes.iter().cycle()).map(|(key, node)| async move {
        let body = json!({ "key": key, "value": value(key) }).to_string();
        let response = http.post(*node, "/set", body).await.map_err(|error| format!("set {key}: {error}"))?;
        let text = String::from_utf8_lossy(&response.body).into_owned();

        if response.status == 200 { Ok(()) } else { Err(format!("set {key}: HTTP {} {text}", response.status)) }
    });

    let outcomes: Vec<Result<(), String>> =
        futures::stream::iter(requests).buffer_unordered(CONCURRENCY).collect().await;
    outcomes.into_iter().collect()
}

/// Gets each of these keys from each of these nodes.
pub(super) async fn get(http: &NodeHttpClient, nodes: &[SocketAddr], keys: &[&str]) -> ReadResults {
    let pairs = nodes.iter().flat_map(|node| keys.iter().map(move |key| (*node, *key)));
    let requests = pairs.map(|(node, key)| async move { (key, get_one(http, node, key).await) });
    let mut responses = futures::stream::iter(requests).buffer_unordered(CONCURRENCY);
    let mut results = ReadResults::default();

    while let Some((key, response)) = responses.next().await {
        match response {
            Ok(Some(actual)) if actual == value(key) => results.correct += 1,
            Ok(Some(other)) => results.wrong.push(format!("{key} is {other}")),
            Ok(None) => results.missing.push(key.to_owned()),
            Err(reason) => results.wrong.push(format!("{key}: {reason}")),
        }
    }

    results
}

/// Returns `None` if the key is not found.
pub(super) async fn get_one(http: &NodeHttpClient, node: SocketAddr, key: &str) -> Result<Option<Value>, String> {
    let response = http.get(node, &format!("/get?key={}", utf8_percent_encode(key, NON_ALPHANUMERIC))).await?;
    let body = parse_json_value(&response.body).map_err(|error| error.to_string())?;
    match response.status {
        200 => Ok(Some(body["value"].clone())),
        404 => Ok(None),
        status => Err(format!("HTTP {status} {body}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_partition_has_the_same_number_of_entries() {
        let entries = DemoEntries::new();
        assert_eq!(entries.all().len(), 64 * KEYS_PER_PARTITION);
        assert_eq!(entries.one_per_partition().len(), 64);

        let partition_3_keys = entries.in_partitions(|partition| partition == 3);
        let hashed = |key: &&str| KeyHash::Xxh3.partition(key.as_bytes(), PartitionCount::DEFAULT).index() == 3;
        assert!(
            partition_3_keys.len() == KEYS_PER_PARTITION && partition_3_keys.iter().all(hashed),
            "{partition_3_keys:?}"
        );
    }
}
