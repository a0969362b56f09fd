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
    CREATE TABLE IF NOT EXISTS totals (
        key TEXT PRIMARY KEY, total INTEGER NOT NULL, sequence INTEGER NOT NULL, stored_at INTEGER NOT NULL,
        restarted_after INTEGER NOT NULL)";
/// Changes no row if a later owner has written.
const FENCE: &str = "
    INSERT INTO owners VALUES (?, ?)
    ON CONFLICT DO UPDATE SET epoch = excluded.epoch WHERE epoch <= excluded.epoch";
/// Changes no row if the message was already applied. The times matter if the stream is recreated or restored.
const ADD: &str = "
    INSERT INTO totals VALUES (?, ?, ?, ?, 0)
    ON CONFLICT DO UPDATE
    SET total = total + excluded.total, sequence = excluded.sequence, stored_at = max(stored_at, excluded.stored_at),
        restarted_after = iif(sequence < excluded.sequence, restarted_after, stored_at)
    WHERE stored_at < excluded.stored_at OR (sequence < excluded.sequence AND restarted_after < excluded.stored_at)";

#[derive(serde::Deserialize)]
struct Order {
    amount: i64,
}

struct Totals(Arc<Mutex<Connection>>);

/// Stores the effect and the message's sequence in one transaction.
fn apply(database: &mut Connection, grant: &Grant, message: &StreamMessage, amount: i64) -> Result<(), BoxError> {
    let transaction = database.transaction()?;
    if transaction.execute(FENCE, (grant.partition.get(), i64::try_from(grant.token.epoch.get())?))? == 0 {
        return Err("the partition has a later owner".into());
    }

    let sequence = i64::try_from(message.sequence)?;
    let stored_at = i64::try_from(message.timestamp_nanos)?;
    transaction.execute(ADD, (&message.key, amount, sequence, stored_at))?;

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
