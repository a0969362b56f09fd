//! Detects that a stopped ring has lost its consumers, as it does when the stream is recreated.
//!
//! The consumers hold all of the ring's progress. Without a record in the ring's bucket, such a ring would look new.

use serde::{Deserialize, Serialize};

use crate::consumer::context::PartitionContext;
use crate::consumer::jetstream::names::DurableId;
use crate::service::BoxError;

pub(in crate::consumer) const IDENTITY_KEY: &str = "stream.prepared";

#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::consumer) struct StreamIdentity {
    pub(in crate::consumer) stream: String,
    /// Some servers change it at a restart.
    created: String,
}

/// Reports lost progress, and records the stream. One partition's owner calls this before it creates its consumer.
pub(super) async fn check(partition: &PartitionContext) -> Result<(), BoxError> {
    let PartitionContext { consumer, grant, .. } = partition;

    let known: Option<StreamIdentity> = consumer.bucket.read(IDENTITY_KEY).await?;
    let stream = consumer.fetch_stream().await?;
    let current = StreamIdentity { stream: stream.name.clone(), created: stream.created.text().to_owned() };

    let names = consumer.consumers().names().await?;
    let mut own_consumers = names.iter().filter_map(|name| DurableId::parse(name, &consumer.ring));
    let has_progress = own_consumers.any(|(id, _)| id == grant.partition);

    if let Some(known) = known.as_ref().filter(|known| known.stream == current.stream)
        && !has_progress
    {
        let removed = stream.removed_through();

        if known.created != current.created {
            consumer.report_missed(0, "the stream was recreated, so any unhandled old messages are gone".to_owned());
        } else if removed > 0 {
            let missed = format!("any unhandled messages up to sequence {removed} are gone");
            consumer.report_missed(0, format!("the ring's consumers were deleted, so {missed}"));
        }
    }

    // A full bucket must not stop the partition. The next owner tries again.
    if known.as_ref() != Some(&current)
        && let Err(error) = consumer.bucket.write(grant, IDENTITY_KEY, None, serde_json::to_vec(&current)?.into()).await
    {
        partition.warn("cannot record the stream's identity", &error.to_string());
    }

    Ok(())
}
