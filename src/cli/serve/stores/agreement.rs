//! Detects nodes with different backing store settings. Each node broadcasts a fingerprint of its settings and logs a
//! warning on a mismatch.
//!
//! The cache itself rejects the commands for which a node lacks a store. This check also covers tables and queries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::{Lookup, StoreConfig, StoreMode};
use crate::rpc::{Bus, Message};
use crate::types::{CollectByInsertion, NodeName, RingName};

const BROADCAST_INTERVAL: Duration = Duration::from_secs(60);
const RESUBSCRIBE_DELAY: Duration = Duration::from_secs(5);
/// Enough for a hundred nodes starting at once.
const SUBSCRIPTION_CAPACITY: usize = 1024;
/// Maximum number of nodes remembered, more than any ring has. The map is cleared when it is full.
const KNOWN_NODES_MAX: usize = 4096;

/// A node's broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoreAnnouncement {
    node: NodeName,
    stores: StoreFingerprints,
}

/// For each key prefix, a hash of the store's table or query and its write mode. The database URL is excluded, because
/// it may differ between nodes.
type StoreFingerprints = BTreeMap<String, u64>;

fn fingerprints(stores: &[StoreConfig]) -> StoreFingerprints {
    let fingerprint = |store: &StoreConfig| {
        let mode = match store.mode {
            StoreMode::Read => "read",
            StoreMode::WriteThrough => "through",
            StoreMode::WriteBehind(_) => "behind",
        };

        xxh3_64(format!("{} {mode}", describe(&store.lookup)).as_bytes())
    };

    stores.iter().map(|store| (store.prefix.clone(), fingerprint(store))).collect_by_insertion()
}

/// The text that is hashed. Nodes of different releases compare the hashes, so it must not change.
fn describe(lookup: &Lookup) -> String {
    format!("{lookup:?}")
}

/// The first prefix whose settings differ between two nodes.
fn difference<'a>(local: &'a StoreFingerprints, remote: &'a StoreFingerprints) -> Option<&'a str> {
    let prefixes = local.keys().chain(remote.keys());
    prefixes.map(String::as_str).find(|prefix| local.get(*prefix) != remote.get(*prefix))
}

/// Broadcasts this node's fingerprints and compares those of other nodes. Never returns.
pub(in crate::cli::serve) async fn check_agreement(
    bus: Arc<dyn Bus>,
    ring: RingName,
    node: NodeName,
    configured: Vec<StoreConfig>,
) {
    let subject = format!("{ring}.node.stores");
    let local = StoreAnnouncement { node, stores: fingerprints(&configured) };

    // Plain data with string keys: serialising it cannot fail.
    let message = Message {
        subject: subject.clone(),
        payload: serde_json::to_vec(&local).unwrap_or_default().into(),
        ..Message::default()
    };

    let mut known: BTreeMap<NodeName, StoreFingerprints> = BTreeMap::new();
    loop {
        if let Ok(mut announcements) = bus.subscribe(&subject, None, SUBSCRIPTION_CAPACITY).await {
            let mut ticks = tokio::time::interval(BROADCAST_INTERVAL);
            loop {
                let received = tokio::select! {
                    _ = ticks.tick() => {
                        // Best effort: the broadcast repeats periodically.
                        let _ = bus.publish(message.clone()).await;
                        continue;
                    }
                    received = announcements.next() => received,
                };

                let Some(received) = received else { break };

                let Ok(received) = serde_json::from_slice::<StoreAnnouncement>(&received.payload) else { continue };

                if is_new_disagreement(&mut known, &local, &received) {
                    warn_if_different(&local.stores, &received);
                    // Reply at once, because the other node may have just started and missed earlier broadcasts.
                    let _ = bus.publish(message.clone()).await;
                }
            }
        }

        tokio::time::sleep(RESUBSCRIBE_DELAY).await;
    }
}

/// Records the announcement. Only a difference gets a reply, and only once: each reply goes to every node, so a hundred
/// nodes that start together would otherwise receive a million.
fn is_new_disagreement(
    known: &mut BTreeMap<NodeName, StoreFingerprints>,
    local: &StoreAnnouncement,
    received: &StoreAnnouncement,
) -> bool {
    if known.len() >= KNOWN_NODES_MAX {
        known.clear();
    }

    let previous = known.insert(received.node.clone(), received.stores.clone());
    received.node != local.node && received.stores != local.stores && previous.as_ref() != Some(&received.stores)
}

fn warn_if_different(local: &StoreFingerprints, remote: &StoreAnnouncement) {
    if let Some(prefix) = difference(local, &remote.stores) {
        tracing::warn!(
            other = %remote.node,
            prefix,
            "another node has different database settings, so requests fail or are handled differently depending on \
             the key's owner: use the same [store] settings on all nodes"
        );
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn lookups_are_described_as_in_release_0_2() {
        let table = Lookup::Table { table: "t".into(), key: "k".into(), value: Some("v".into()) };
        assert_eq!(describe(&table), r#"Table { table: "t", key: "k", value: Some("v") }"#);
        assert_eq!(describe(&Lookup::Query("select 1".into())), r#"Query("select 1")"#);
    }

    #[test]
    fn only_a_new_difference_gets_a_reply() {
        let announcement = |node: &str, fingerprint| StoreAnnouncement {
            node: NodeName::new(node).unwrap(),
            stores: StoreFingerprints::from([("user:".to_owned(), fingerprint)]),
        };

        let local = announcement("a", 1);
        let mut known = BTreeMap::new();
        let replies =
            [1, 2, 2, 1, 2].map(|fingerprint| is_new_disagreement(&mut known, &local, &announcement("b", fingerprint)));

        assert_eq!(replies, [false, true, false, false, true]);
    }

    #[test]
    fn missing_or_changed_prefix_is_a_difference() {
        let stores = |pairs: &[(&str, u64)]| {
            pairs.iter().map(|(prefix, hash)| ((*prefix).to_owned(), *hash)).collect::<StoreFingerprints>()
        };

        let local = stores(&[("a:", 1), ("b:", 2)]);
        assert_eq!(difference(&local, &local), None);
        assert_eq!(difference(&local, &stores(&[("a:", 1)])), Some("b:"));
        assert_eq!(difference(&stores(&[]), &stores(&[("a:", 1)])), Some("a:"));
        assert_eq!(difference(&local, &stores(&[("a:", 1), ("b:", 3)])), Some("b:"));
    }
}
