//! The task that consumes one partition: it reads and handles messages concurrently, and saves its progress at a handoff.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::checkpoint::Checkpoint;
use super::context::PartitionContext;
use super::delivery::deliver;
use super::durable::{Durable, StreamReplaced};
use super::reader::{ConsumerReader, INBOX_CAPACITY};
use super::scheduler::Scheduler;
use crate::service::{BoxError, Grant};
use crate::types::run_catching_panic;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Returns once a handoff has begun, the running handlers have returned and the checkpoint is stored. The caller limits
/// that wait.
pub(super) async fn run(partition: Arc<PartitionContext>) {
    partition.wait_until(Grant::has_started).await;
    while run_catching_panic("stream consumer", consume(&partition)).await {}
}

async fn consume(partition: &PartitionContext) {
    let mut durable = loop {
        partition.progress().scheduler = Scheduler::new(&Checkpoint::default());
        let mut durable = Durable::new(partition);
        tokio::select! {
            biased;
            replaced = read(partition, &mut durable) => partition.warn("restarting the partition", &replaced.to_string()),
            () = handle_until_stopped(partition) => break durable,
        }
    };

    while let Err(error) = durable.save().await {
        if error.is::<StreamReplaced>() {
            return;
        }

        partition.warn("cannot store the checkpoint; retrying", &error.to_string());
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Feeds the scheduler from one JetStream consumer after another.
async fn read(partition: &PartitionContext, durable: &mut Durable<'_>) -> StreamReplaced {
    let mut delay = RETRY_DELAY;
    loop {
        partition.wait_until(Grant::is_current).await;
        let reason = match open_reader(partition, durable).await {
            Ok(reader) => {
                delay = RETRY_DELAY;
                let Err(reason) = reader.run().await else { continue };
                reason
            }
            Err(error) if error.is::<StreamReplaced>() => return StreamReplaced,
            Err(error) => error.to_string(),
        };

        partition.warn("cannot read the partition; retrying with a new consumer", &reason);
        partition.progress().read_error = Some(reason);
        tokio::time::sleep(delay).await;
        delay = (delay * 2).min(RETRY_DELAY_MAX);
    }
}

async fn open_reader<'a>(
    partition: &'a PartitionContext,
    durable: &mut Durable<'_>,
) -> Result<ConsumerReader<'a>, BoxError> {
    let inbox = partition.consumer.client.open_inbox(INBOX_CAPACITY).await?;
    let name = durable.replace().await?;
    Ok(ConsumerReader::new(partition, &name, inbox, durable))
}

/// Runs the messages that the scheduler releases.
async fn handle_until_stopped(partition: &PartitionContext) {
    let mut running = FuturesUnordered::new();
    let dispatch = async {
        loop {
            let ready = std::iter::from_fn(|| partition.progress().scheduler.next_ready());
            running.extend(ready.map(|(lane, message)| deliver(partition, lane, message)));
            tokio::select! {
                biased;
                // A handler that never waits must not keep the thread from the node's heartbeats.
                Some(()) = running.next() => tokio::task::coop::consume_budget().await,
                () = partition.received.notified() => {}
            }
        }
    };

    partition.stopping.run_until_cancelled(dispatch).await;
    running.count().await;
}
