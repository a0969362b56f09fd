//! Watches a ring's bucket directly, bypassing nodes and proxies, and records every claim and lease change with its
//! server timestamp.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_nats::jetstream::kv::{Entry, Store};
use futures::StreamExt;
use nats_ring::internals::coord::{Key, Record};
use tokio::task::JoinHandle;

use crate::checker::ownership::{Change, Ownership, What};
use crate::common::eventually::eventually;
use crate::history::Clock;

/// A watch that is silent for this long is reopened. Leases are renewed more often than this.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(200);
/// Time allowed for a ring to claim all its partitions.
const CLAIMED_LIMIT: Duration = Duration::from_secs(40);

/// A watcher of one ring's bucket.
pub struct Observer {
    seen: Arc<Mutex<Seen>>,
    following: JoinHandle<()>,
}

struct Seen {
    clock: Clock,
    revision: u64,
    changes: Vec<Change>,
}

impl Observer {
    /// Starts watching the ring's bucket, which must exist. Returns once it has seen each partition's claim and its
    /// owner's lease.
    ///
    /// Inject no fault before this returns. An owner evicted before it was observed would lose its entries without the
    /// records showing it.
    pub async fn start(urls: &str, ring: &str, partitions: usize, clock: Clock) -> Self {
        let jetstream = async_nats::jetstream::new(connect(urls).await);
        let seen = Arc::new(Mutex::new(Seen { clock, revision: 0, changes: Vec::new() }));
        let bucket = format!("ring-{ring}");
        let following = tokio::spawn(follow(jetstream, bucket, Arc::clone(&seen)));
        let observer = Self { seen, following };

        eventually(CLAIMED_LIMIT, &format!("claims of all partitions of {ring}"), || async {
            match observer.claimed() {
                claimed if claimed == partitions => Ok(()),
                claimed => Err(format!("{claimed} of {partitions} were seen")),
            }
        })
        .await;

        observer
    }

    /// The number of partitions for which both a claim and its owner's lease have been seen.
    fn claimed(&self) -> usize {
        let changes = self.changes();
        let mut live = HashSet::new();
        let mut claimed = HashSet::new();

        for change in &changes {
            if let What::Lease(_, lease) = &change.what {
                live.insert(lease.incarnation);
            }
        }

        for change in &changes {
            if let What::Claim(partition, claim) = &change.what
                && live.contains(&claim.owner.incarnation)
            {
                claimed.insert(*partition);
            }
        }

        claimed.len()
    }

    pub fn ownership(&self) -> Ownership {
        Ownership::of(&self.seen.lock().unwrap().changes)
    }

    /// Waits until all replicas are in sync and no owner has changed for a second. Returns false after `limit`.
    pub async fn comes_to_rest(&self, limit: Duration) -> bool {
        let mut before = self.ownership();
        for _ in 0..limit.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let now = self.ownership();
            if before.is_fully_replicated() && now.is_fully_replicated() && before.changes() == now.changes() {
                return true;
            }

            before = now;
        }

        false
    }

    /// All changes so far, in revision order.
    pub fn changes(&self) -> Vec<Change> {
        self.seen.lock().unwrap().changes.clone()
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.following.abort();
    }
}

/// Connects a test client that detects a dead connection quickly and reconnects indefinitely.
pub async fn connect(urls: &str) -> async_nats::Client {
    let servers: Vec<_> = urls.split(',').map(|url| url.parse::<async_nats::ServerAddr>().unwrap()).collect();
    async_nats::ConnectOptions::new()
        .retry_on_initial_connect()
        .ping_interval(Duration::from_secs(1))
        .connection_timeout(Duration::from_secs(1))
        .reconnect_delay_callback(|_| RETRY)
        .request_timeout(None)
        .connect(servers)
        .await
        .unwrap()
}

async fn follow(jetstream: async_nats::jetstream::Context, bucket: String, seen: Arc<Mutex<Seen>>) {
    loop {
        let opened = tokio::time::timeout(SILENCE_MAX, jetstream.get_key_value(&bucket)).await;
        if let Ok(Ok(store)) = opened {
            read(&store, &seen).await;
        }

        tokio::time::sleep(RETRY).await;
    }
}

/// Reads one watch, starting with the current state, until it goes silent.
async fn read(store: &Store, seen: &Mutex<Seen>) {
    let Ok(Ok(mut watch)) = tokio::time::timeout(SILENCE_MAX, store.watch_with_history(">")).await else { return };

    // A watch can continue after an error, so only silence counts as failure.
    while let Ok(Some(item)) = tokio::time::timeout(SILENCE_MAX, watch.next()).await {
        if let Ok(entry) = item {
            seen.lock().unwrap().add(&entry);
        }
    }
}

impl Seen {
    fn add(&mut self, entry: &Entry) {
        if entry.revision <= self.revision {
            return;
        }

        self.revision = entry.revision;
        let Some(key) = Key::parse(&entry.key) else { return };

        let what = match (&key, Record::decode(&key, &entry.value)) {
            (Key::Own(partition), Ok(Record::Own(claim))) => What::Claim(partition.index(), claim),
            (Key::Lease(node), Ok(Record::Lease(lease))) => What::Lease(node.to_string(), lease),
            _ => return,
        };

        let at = self.clock.moment_of(entry.created.into());
        self.changes.push(Change { at, what });
    }
}
