//! Adds the `amount` of each message in the stream `ORDERS` to its key's total in SQLite, exactly once.
//!
//! Create the stream as `docs/guides/streams.md` shows, then start any number of nodes:
//! ```sh
//! cargo run --example consumer -- nats://localhost:4222 w1
//! ```
//! `DATABASE` names the file (default: `totals.db`). Ctrl-C hands off the node's partitions.
#![allow(clippy::print_stdout)]

use std::sync::{Arc, Mutex, PoisonError};

use nats_ring::consumer::{Consumer, Handler, StreamMessage};
use nats_ring::{
    BoxError, ConnectOptions, ErrorCode, Grant, NodeBuilder, NodeName, RingName, ServiceError, async_trait,
};
use rusqlite::Connection;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS owners (part INTEGER PRIMARY KEY, epoch INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS applied (stored_at INTEGER, sequence INTEGER, PRIMARY KEY (stored_at, sequence));
    CREATE TABLE IF NOT EXISTS totals (key TEXT PRIMARY KEY, total INTEGER NOT NULL)";
/// Changes no row if a later owner has written.
const FENCE: &str = "
    INSERT INTO owners VALUES (?, ?)
    ON CONFLICT DO UPDATE SET epoch = excluded.epoch WHERE epoch <= excluded.epoch";
/// Changes no row for a repeat. Delete old rows once neither the stream nor a backup of it has their messages.
const RECORD: &str = "INSERT OR IGNORE INTO applied VALUES (?, ?)";
const ADD: &str = "INSERT INTO totals VALUES (?, ?) ON CONFLICT DO UPDATE SET total = total + excluded.total";

#[derive(serde::Deserialize)]
struct Order {
    amount: i64,
}

struct Totals(Arc<Mutex<Connection>>);

/// Stores the effect and the message's timestamp and sequence in one transaction.
fn apply(database: &mut Connection, grant: &Grant, message: &StreamMessage, amount: i64) -> Result<(), BoxError> {
    let transaction = database.transaction()?;
    if transaction.execute(FENCE, (grant.partition.get(), i64::try_from(grant.token.epoch.get())?))? == 0 {
        return Err("the partition has a later owner".into());
    }

    let sequence = i64::try_from(message.sequence)?;
    let stored_at = i64::try_from(message.timestamp_nanos)?;
    if transaction.execute(RECORD, (stored_at, sequence))? == 1 {
        transaction.execute(ADD, (&message.key, amount))?;
    }

    Ok(transaction.commit()?)
}

#[async_trait]
impl Handler for Totals {
    async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        let Order { amount } = serde_json::from_slice(&message.payload)?;
        let (database, grant, message) = (Arc::clone(&self.0), grant.clone(), message.clone());
        let write =
            move || apply(&mut database.lock().unwrap_or_else(PoisonError::into_inner), &grant, &message, amount);
        // `unavailable` says that the message is not at fault, so it is never dead-lettered.
        let written = tokio::task::spawn_blocking(write).await?;
        Ok(written.map_err(|error| ServiceError::new(ErrorCode::Unavailable, error.to_string()))?)
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let mut arguments = std::env::args().skip(1);
    let nats = ConnectOptions::new([arguments.next().unwrap_or_else(|| "nats://localhost:4222".to_owned())]);
    let name = NodeName::new(arguments.next().as_deref().unwrap_or("w1"))?;
    let database = Connection::open(std::env::var("DATABASE").as_deref().unwrap_or("totals.db"))?;
    database.execute_batch(SCHEMA)?;

    let node = NodeBuilder::new(nats, RingName::new("billing")?, name);
    let ring = Consumer::new("ORDERS", Totals(Arc::new(Mutex::new(database)))).start(node).await?;
    println!("{} is consuming ORDERS", ring.name());
    tokio::select! {
        ended = ring.wait() => Ok(ended?),
        _ = tokio::signal::ctrl_c() => Ok(ring.shutdown().await?),
    }
}
