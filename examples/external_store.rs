//! Compares fencing tokens in SQL, so that a database rejects writes from a former owner.
//!
//! Start NATS (`nats-server -c nats/single.conf`), then run:
//! ```sh
//! cargo run --example external_store
//! ```
//! The first argument is the NATS URL (default: `NATS_URL`, or `nats://localhost:4222`).
//!
//! Node-1 starts a write, checks that it owns the key, and then freezes, as in a paused virtual machine. Its lease
//! expires, and node-2 takes over and writes. Node-1 then resumes its write. No local check could prevent this, but the
//! token table rejects it.
#![allow(clippy::print_stdout)]

use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nats_ring::{
    BoxError, Bytes, ConnectOptions, FencingToken, Grant, NodeBuilder, NodeName, PartitionId, Release, Request, Ring,
    RingClient, RingName, Service, ServiceError, Timing, async_trait,
};
use rusqlite::{Connection, OptionalExtension, params};
use tokio::sync::{mpsc, oneshot};

const RING: &str = "external-store";
/// Shorter than the default of three seconds, to keep the example quick.
const LEASE: Duration = Duration::from_secs(2);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const SCHEMA: &str = "
    CREATE TABLE tokens (
        partition INTEGER PRIMARY KEY, ring TEXT NOT NULL, generation INTEGER NOT NULL, epoch INTEGER NOT NULL,
        incarnation TEXT NOT NULL
    );
    CREATE TABLE accounts (key TEXT PRIMARY KEY, balance TEXT NOT NULL, epoch INTEGER NOT NULL);
";

/// Changes a row only if the token is admitted: it has a later generation or epoch, or is the token seen last.
const ADMIT_TOKEN: &str = "
    INSERT INTO tokens (partition, ring, generation, epoch, incarnation) VALUES (?1, ?2, ?3, ?4, ?5)
    ON CONFLICT (partition) DO UPDATE
    SET generation = excluded.generation, epoch = excluded.epoch, incarnation = excluded.incarnation
    WHERE tokens.ring = excluded.ring
      AND ((excluded.generation, excluded.epoch) > (tokens.generation, tokens.epoch)
        OR ((excluded.generation, excluded.epoch) = (tokens.generation, tokens.epoch)
            AND excluded.incarnation = tokens.incarnation))
";

const WRITE: &str = "
    INSERT INTO accounts (key, balance, epoch) VALUES (?1, ?2, ?3)
    ON CONFLICT (key) DO UPDATE SET balance = excluded.balance, epoch = excluded.epoch
";

/// The database that all nodes share. In-process SQLite stands in for a database server.
struct Store(Mutex<Connection>);

impl Store {
    fn new() -> Result<Self, rusqlite::Error> {
        let database = Connection::open_in_memory()?;
        database.execute_batch(SCHEMA)?;
        Ok(Self(Mutex::new(database)))
    }

    /// Runs `work` in a transaction if the token is admitted. Returns whether it was.
    fn fenced(
        &self,
        partition: PartitionId,
        token: &FencingToken,
        work: impl FnOnce(&Connection) -> Result<(), rusqlite::Error>,
    ) -> Result<bool, BoxError> {
        let mut database = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let transaction = database.transaction()?;
        let generation = i64::try_from(token.generation.get())?;
        let epoch = i64::try_from(token.epoch.get())?;
        let (ring, incarnation) = (token.ring.to_string(), token.incarnation.to_string());
        let rows = transaction.execute(ADMIT_TOKEN, params![partition.get(), ring, generation, epoch, incarnation])?;
        if rows == 0 {
            return Ok(false);
        }
        work(&transaction)?;
        transaction.commit()?;
        Ok(true)
    }

    fn balance(&self, key: &str) -> Result<Option<String>, rusqlite::Error> {
        let database = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        database.query_row("SELECT balance FROM accounts WHERE key = ?1", [key], |row| row.get(0)).optional()
    }
}

/// Keeps balances in the store.
struct Accounts {
    store: Arc<Store>,
    /// If set, `set-slowly` freezes the node until this channel receives a message.
    freeze: Option<Mutex<Receiver<()>>>,
    /// Reports the outcome of each write.
    outcomes: mpsc::Sender<String>,
}

#[async_trait]
impl Service for Accounts {
    /// Registers the new token first, so that the store rejects all earlier owners from now on.
    async fn on_own(&self, grants: &[Grant]) -> Result<(), BoxError> {
        for Grant { partition, token, .. } in grants {
            if !self.store.fenced(*partition, token, |_| Ok(()))? {
                return Err(format!("the store has seen a newer owner of partition {partition}").into());
            }
        }
        Ok(())
    }

    async fn on_release(&self, _: &[Grant], _: Release) -> Result<(), BoxError> {
        Ok(())
    }

    async fn handle(&self, grant: &Grant, request: Request) -> Result<Bytes, ServiceError> {
        let failed = |error: BoxError| ServiceError::new("store_failed", error.to_string());
        if !grant.is_current() {
            return Err(ServiceError::new("not_owner", "this node no longer owns the partition"));
        }
        if let (Some(freeze), "set-slowly") = (&self.freeze, request.operation.as_str()) {
            // Blocks the only thread of this node's runtime, which stops all its tasks, including heartbeats.
            let _ = freeze.lock().unwrap_or_else(PoisonError::into_inner).recv_timeout(WAIT_TIMEOUT);
        }
        let key = str::from_utf8(&request.key)?.to_owned();
        let balance = str::from_utf8(&request.payload)?.to_owned();
        let epoch = i64::try_from(grant.epoch().get()).map_err(|error| failed(error.into()))?;
        let write = |database: &Connection| database.execute(WRITE, params![key, balance, epoch]).map(drop);
        let admitted = self.store.fenced(grant.partition, &grant.token, write).map_err(failed)?;
        let verdict = if admitted { "written" } else { "REJECTED by the store" };
        let outcome = format!("balance {balance} at epoch {epoch}: {verdict}");
        let _ = self.outcomes.send(outcome.clone()).await;
        if admitted { Ok(outcome.into()) } else { Err(ServiceError::new("fenced", outcome)) }
    }
}

async fn start(nats: ConnectOptions, name: &str, accounts: Accounts) -> Result<Ring, BoxError> {
    let builder = NodeBuilder::new(nats, RingName::new(RING)?, NodeName::new(name)?).timing(Timing::for_lease(LEASE));
    let ring = builder.start(Arc::new(accounts)).await?;
    ring.ready().await?;
    Ok(ring)
}

/// Starts a node with its own thread, runtime and connections, so that it can freeze independently.
async fn start_on_own_thread(nats: ConnectOptions, accounts: Accounts) -> Result<Ring, BoxError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (started, ring) = oneshot::channel();
    std::thread::spawn(move || {
        runtime.block_on(async move {
            let node = start(nats, "node-1", accounts).await;
            let running = node.as_ref().ok().cloned();
            // Fails only if the caller has gone.
            let _ = started.send(node);
            if let Some(ring) = running {
                // Keep the runtime alive until the node stops. The result is ignored here, because `shutdown` returns
                // it too.
                let _ = ring.wait().await;
            }
        });
    });
    ring.await?
}

/// Waits until the partitions are balanced, and returns a key that `node` owns.
async fn key_owned_by(node: &Ring, other: &Ring) -> Result<String, BoxError> {
    let half = usize::from(node.shape().partitions.get()) / 2;
    let balanced = async {
        while node.owned_partitions().len() != half || other.owned_partitions().len() != half {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        (1..).map(|number| format!("account:{number}")).find(|key| node.owns_key(key))
    };
    let key =
        tokio::time::timeout(WAIT_TIMEOUT, balanced).await.map_err(|_| "the nodes did not share the partitions")?;
    key.ok_or_else(|| "no key found".into())
}

async fn until_owned_by(client: &RingClient, key: &str, node: &Ring) -> Result<(), BoxError> {
    let owned = async {
        while client.node_for(key).is_none_or(|owner| owner.node != *node.name()) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    Ok(tokio::time::timeout(WAIT_TIMEOUT, owned)
        .await
        .map_err(|_| format!("{key} was not taken over within {WAIT_TIMEOUT:?}"))?)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let nats = std::env::args().nth(1).or_else(|| std::env::var("NATS_URL").ok());
    let nats = ConnectOptions::new([nats.unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let store = Arc::new(Store::new()?);
    let (wake_up, freeze) = sync_channel(1);
    let (outcomes, mut outcome_receiver) = mpsc::channel(16);
    let accounts = |freeze| Accounts { store: Arc::clone(&store), freeze, outcomes: outcomes.clone() };
    let node_1 = start_on_own_thread(nats.clone(), accounts(Some(Mutex::new(freeze)))).await?;
    let node_2 = start(nats.clone(), "node-2", accounts(None)).await?;
    let client = RingClient::connect(nats, RingName::new(RING)?).await?;
    let key = key_owned_by(&node_1, &node_2).await?;

    client.call(&key, "set", "100").await?;
    println!("node-1: {}", outcome_receiver.recv().await.unwrap_or_default());
    let slow_write = client.call(&key, "set-slowly", "50").timeout(LEASE).await;
    let Err(timed_out) = slow_write else { return Err("node-1 did not freeze".into()) };
    println!("node-1 froze in the middle of the next write: {timed_out}");
    until_owned_by(&client, &key, &node_2).await?;
    client.call(&key, "set", "200").await?;
    println!("node-2 took over: {}", outcome_receiver.recv().await.unwrap_or_default());
    wake_up.send(())?;
    let stale = outcome_receiver.recv().await.unwrap_or_default();
    println!("node-1 resumed: {stale}");
    let balance = store.balance(&key)?.unwrap_or_default();
    println!("the balance is {balance}");

    node_1.shutdown().await?;
    node_2.shutdown().await?;
    if balance == "200" && stale.contains("REJECTED") { Ok(()) } else { Err("a stale write was accepted".into()) }
}
