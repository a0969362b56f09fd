//! The task that consumes one partition: it reads and handles messages concurrently, and saves its progress at a
//! handoff.

use std::time::Duration;

use super::durable::{Durable, StreamReplaced};
use super::identity;
use super::reader::{ConsumerReader, PULL_MESSAGES};
use super::shared::PreparedStream;
use crate::consumer::checkpoint::Checkpoint;
use crate::consumer::context::PartitionContext;
use crate::consumer::delivery::handle_until;
use crate::consumer::pull::inbox_capacity;
use crate::consumer::scheduler::Scheduler;
use crate::service::{BoxError, Grant};
use crate::types::Backoff;

const RETRY_DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Returns once a handoff has begun, the running handlers have returned and the checkpoint is stored. The caller limits
/// that wait.
pub(in crate::consumer) async fn run(partition: &PartitionContext, prepared: &PreparedStream) {
    if partition.grant.partition.index() == 0 {
        let check = || identity::check(partition);
        let Some(()) = partition.retry_until_stopping("cannot check the stream", check).await else { return };
    }

    let mut durable = loop {
        partition.progress().scheduler = Scheduler::new(&Checkpoint::default());
        let mut durable = Durable::new(partition, prepared);
        tokio::select! {
            biased;
            replaced = read(partition, &mut durable) => {
                let floor = partition.progress().scheduler.floor();
                let id = partition.grant.partition;
                let missed = format!("any earlier messages of partition {id} after sequence {floor}");
                partition.consumer.report_missed(0, format!("{replaced}, so {missed} are gone"));
            }
            () = handle_until(partition, &partition.stopping) => break durable,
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
    let mut backoff = Backoff::new(RETRY_DELAY, RETRY_DELAY_MAX);
    loop {
        partition.wait_until(Grant::is_current).await;
        let reason = match open_reader(durable).await {
            Ok(reader) => {
                backoff.reset();
                let Err(reason) = reader.run(durable).await else { continue };
                reason
            }
            Err(error) if error.is::<StreamReplaced>() => return StreamReplaced,
            Err(error) => error.to_string(),
        };

        partition.warn("cannot read the partition; retrying with a new consumer", &reason);
        partition.progress().read_error = Some(reason);
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn open_reader<'a>(durable: &mut Durable<'a>) -> Result<ConsumerReader<'a>, BoxError> {
    let inbox = durable.partition.consumer.client.open_inbox(inbox_capacity(PULL_MESSAGES)).await?;
    let created = durable.replace().await?;

    Ok(ConsumerReader::new(durable, &created, inbox))
}
