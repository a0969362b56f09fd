//! The task that consumes one partition through the relay: it handles the fetched messages, and publishes its position.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::fetcher::{FetchedPartition, Fetcher};
use super::position::StreamPosition;
use super::position_store::PositionStore;
use crate::consumer::context::PartitionContext;
use crate::consumer::delivery::handle_until;
use crate::service::BoxError;

const ORIGIN_KEY: &str = "stream.origin";
/// The time between two positions while messages finish. With state, each is a replicated change.
const REPORT_INTERVAL: Duration = Duration::from_millis(10);
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);
/// A large position is published less often.
const INTERVAL_PER_LANE: Duration = Duration::from_millis(1);
/// The position also advances past the messages of other partitions.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The relay may be stopping too, so a handoff waits only briefly to send it the last position.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_millis(200);

/// Returns once a handoff has begun, the running handlers have returned and the position is stored. The caller limits
/// that wait.
pub(in crate::consumer) async fn run(context: &Arc<PartitionContext>, fetcher: &Fetcher) {
    let loaded = context.retry_until_stopping("cannot load the partition's position", || load(context, fetcher)).await;
    let Some(mut position) = loaded else { return };

    loop {
        let partition = fetcher.add(context, position);
        tokio::select! {
            biased;
            () = handle_until(context, &partition.stop) => {}
            () = publish_positions(context, fetcher, &partition) => {}
        }

        publish_position(context, fetcher, &partition).await;
        position = partition.cursor().published.clone();

        match partition.cuts.get() {
            Some(cuts) if !context.stopping.is_cancelled() => position.apply(cuts),
            _ => return hand_off(context, &partition, &position).await,
        }
    }
}

async fn load(context: &PartitionContext, fetcher: &Fetcher) -> Result<StreamPosition, BoxError> {
    let position = match &context.consumer.positions {
        Some(store) => load_with_origin(context, &**store).await?,
        None => context.consumer.bucket.read_position(&context.grant).await?,
    };

    let selection = fetcher.stream.initial.selection.fingerprint();
    if ![0, selection].contains(&position.selection) {
        let problem = "its state was built with another --consume, --message-key or --filter";
        return Err(format!("{problem}; after a restore, repeat it in a new ring with the old settings").into());
    }

    Ok(StreamPosition { selection, ..position })
}

/// The bucket has a copy of the origin, so that a partition that has lost its state is rebuilt with the same IDs.
async fn load_with_origin(context: &PartitionContext, store: &dyn PositionStore) -> Result<StreamPosition, BoxError> {
    let bucket = &context.consumer.bucket;
    let position = store.load(&context.grant)?;

    if let Some(origin) = store.origin(&context.grant)? {
        bucket.update(ORIGIN_KEY, |stored| *stored = Some(origin.clone())).await?;
    } else if let Some(origin) = bucket.read(ORIGIN_KEY).await? {
        store.set_origin(&context.grant, origin)?;
    }

    Ok(position)
}

/// Never returns.
async fn publish_positions(context: &PartitionContext, fetcher: &Fetcher, partition: &FetchedPartition) {
    let interval = if context.consumer.positions.is_some() { COMMIT_INTERVAL } else { REPORT_INTERVAL };

    loop {
        let _ = timeout(IDLE_INTERVAL, context.advanced.notified()).await;
        publish_position(context, fetcher, partition).await;

        let lanes = partition.cursor().published.checkpoint.behind.len();
        sleep(interval + INTERVAL_PER_LANE * lanes as u32).await;
    }
}

/// With state, the relay gets only committed positions, so that a failover does not make it read the stream again.
async fn publish_position(context: &PartitionContext, fetcher: &Fetcher, partition: &FetchedPartition) {
    let Some(position) = partition.next_position() else { return };

    if let Some(store) = &context.consumer.positions {
        while !matches!(timeout(COMMIT_TIMEOUT, store.commit(&context.grant, &position)).await, Ok(Ok(()))) {
            context.progress().read_error = Some("its position cannot be replicated".to_owned());
            sleep(RETRY_DELAY).await;
        }

        context.progress().read_error = None;
    }

    fetcher.publish(partition, position);
}

async fn hand_off(context: &PartitionContext, partition: &FetchedPartition, position: &StreamPosition) {
    while let Err(error) = context.consumer.bucket.write_position(&context.grant, position).await {
        context.warn("cannot store the position; retrying", &error.to_string());
        sleep(RETRY_DELAY).await;
    }

    let reported = async {
        while partition.cursor().needs_report {
            sleep(REPORT_INTERVAL).await;
        }
    };

    let _ = timeout(LAST_REPORT_TIMEOUT, reported).await;
}
