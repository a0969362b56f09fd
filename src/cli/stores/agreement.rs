//! Whether all nodes have the same databases behind the cache: they tell each other, and the log says where one differs.
//!
//! What a node without them owns is neither read from a database nor written to it, and nobody would notice.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::config::{StoreConfig, StoreMode};
use crate::rpc::{Bus, Message};
use crate::types::{NodeName, RingName};

/// How often each node tells the others.
const TELL_EVERY: Duration = Duration::from_secs(60);
const SUBSCRIBE_AGAIN_AFTER: Duration = Duration::from_secs(5);
/// Of a hundred nodes that start at once.
const UNREAD_MAX: usize = 1024;
/// Nodes that are remembered; of more than a ring has all are forgotten.
const KNOWN_MAX: usize = 4096;

/// What a node says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Told {
    node: NodeName,
    stores: Stores,
}

/// For each prefix a number that stands for what is looked up there, and what becomes of writes. Where the database is may differ.
type Stores = BTreeMap<String, u64>;

fn stores(of: &[StoreConfig]) -> Stores {
    let summary = |store: &StoreConfig| {
        let mode = match store.mode {
            StoreMode::Read => "read",
            StoreMode::WriteThrough => "through",
            StoreMode::WriteBehind(_) => "behind",
        };
        xxh3_64(format!("{:?} {mode}", store.lookup).as_bytes())
    };
    of.iter().map(|store| (store.prefix.clone(), summary(store))).collect()
}

/// The first prefix that two nodes do not have alike.
fn difference<'a>(here: &'a Stores, there: &'a Stores) -> Option<&'a str> {
    let prefixes = here.keys().chain(there.keys());
    prefixes.map(String::as_str).find(|prefix| here.get(*prefix) != there.get(*prefix))
}

/// Tells the others, and compares what they tell, for as long as it is polled.
pub(in crate::cli) async fn keep_comparing(
    bus: Arc<dyn Bus>,
    ring: RingName,
    node: NodeName,
    configured: Vec<StoreConfig>,
) {
    let (subject, own) = (format!("{ring}.node.stores"), Told { node, stores: stores(&configured) });
    // Plain data with string keys: serialising it cannot fail.
    let message = Message {
        subject: subject.clone(),
        payload: serde_json::to_vec(&own).unwrap_or_default().into(),
        ..Message::default()
    };
    let mut known: BTreeMap<NodeName, Stores> = BTreeMap::new();
    loop {
        if let Ok(mut others) = bus.subscribe(&subject, None, UNREAD_MAX).await {
            let mut every = tokio::time::interval(TELL_EVERY);
            loop {
                let told = tokio::select! {
                    _ = every.tick() => None,
                    told = others.next() => match told {
                        Some(told) => Some(told),
                        None => break,
                    },
                };
                let Some(told) = told else {
                    // Nobody has to hear it: it is said again.
                    let _ = bus.publish(message.clone()).await;
                    continue;
                };
                let Ok(told) = serde_json::from_slice::<Told>(&told.payload) else { continue };
                if known.len() >= KNOWN_MAX {
                    known.clear();
                }
                if told.node != own.node
                    && known.insert(told.node.clone(), told.stores.clone()).as_ref() != Some(&told.stores)
                {
                    report(&own.stores, &told);
                    // It may have started just now, and have heard of nobody.
                    let _ = bus.publish(message.clone()).await;
                }
            }
        }
        tokio::time::sleep(SUBSCRIBE_AGAIN_AFTER).await;
    }
}

fn report(here: &Stores, there: &Told) {
    if let Some(prefix) = difference(here, &there.stores) {
        tracing::warn!(
            other = %there.node,
            prefix,
            "another node has different database settings, so keys are loaded and written differently depending on \
             their owner: use the same [store] settings on all nodes"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_one_of_two_has_not_or_has_otherwise_is_a_difference() {
        let stores =
            |pairs: &[(&str, u64)]| pairs.iter().map(|(prefix, of)| ((*prefix).to_owned(), *of)).collect::<Stores>();
        let here = stores(&[("a:", 1), ("b:", 2)]);
        assert_eq!(difference(&here, &here), None);
        assert_eq!(difference(&here, &stores(&[("a:", 1)])), Some("b:"));
        assert_eq!(difference(&stores(&[]), &stores(&[("a:", 1)])), Some("a:"));
        assert_eq!(difference(&here, &stores(&[("a:", 1), ("b:", 3)])), Some("b:"));
    }
}
