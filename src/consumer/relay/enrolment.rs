//! Finds a ring's record before its node starts, or creates the ring's first consumer.
//!
//! That consumer fixes the start position, makes an interest stream keep its messages, and shows at once whether the
//! server allows the ring to consume.

use super::bucket::ProgressBucket;
use super::durable::RelayConsumers;
use super::position::StreamCut;
use super::record::{ExpectedGaps, RelayRecord, StreamSelection};
use crate::connect::JetStreamError;
use crate::consumer::error::ConsumerError;
use crate::consumer::jetstream::consumers::{ConsumerApi, TOO_MANY_CONSUMERS};
use crate::consumer::jetstream::lookup::MessageLookup;
use crate::consumer::jetstream::names::{DurableId, RELAY_LABEL};
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::options::StartPosition;
use crate::types::RingName;

const FIRST_ID: DurableId = DurableId { ring: 0, epoch: 0, serial: 0 };
/// On an interest stream, each relay creates its consumer before it deletes the previous one.
const CONSUMERS_PER_RING: u64 = 2;
const WORK_QUEUE_TAKEN: [u64; 2] = [10099, 10100];
const OVERLAPPING_FILTERS: u64 = 10138;

pub(in crate::consumer) struct Enrolment<'a> {
    consumers: RelayConsumers<'a>,
    bucket: &'a ProgressBucket,
}

impl<'a> Enrolment<'a> {
    pub(in crate::consumer) fn new(api: ConsumerApi<'a>, ring: &'a RingName, bucket: &'a ProgressBucket) -> Self {
        Self { consumers: RelayConsumers { api, ring }, bucket }
    }

    async fn stored_record(&self) -> Result<Option<RelayRecord>, ConsumerError> {
        self.bucket.read_record().await.map_err(|error| ConsumerError::JetStream(error.to_string()))
    }

    /// `None` if the ring has not consumed through a relay.
    pub(in crate::consumer) async fn find(&self) -> Result<Option<RelayRecord>, ConsumerError> {
        if let Some(record) = self.stored_record().await? {
            return Ok(Some(record));
        }

        match self.consumers.read_summary().await? {
            // A relay may have stored its first record and deleted the consumer meanwhile.
            None => self.stored_record().await,
            summary => Ok(summary),
        }
    }

    pub(in crate::consumer) async fn create(
        &self,
        stream: &StreamInfo,
        selection: StreamSelection,
        partition_token: Option<usize>,
        position: StartPosition,
    ) -> Result<RelayRecord, ConsumerError> {
        let ConsumerApi { client, .. } = self.consumers.api;
        self.check(stream, position).await?;

        // The ring treats everything up to and including `start` as finished.
        let start = MessageLookup { client, stream }.sequence_before(position).await?;
        let first_sequence = start + 1;

        let mut record = RelayRecord {
            selection,
            partition_token,
            created: stream.created.text().to_owned(),
            start,
            through: start,
            newest_nanos: stream.state.last_ts.nanos(),
            expected_gaps: gaps_after(start, 0, stream),
            cuts: Vec::from_iter(cut_at_creation(stream)),
            ..RelayRecord::default()
        };

        let config = self.consumers.config(FIRST_ID, stream, first_sequence, &record);
        let mut created = match self.consumers.api.create(config).await {
            Ok(created) => created,
            // Another node was first. The caller retries, and finds its record.
            Err(error) if self.find().await?.is_some() => return Err(error.into()),
            Err(error) => return Err(explain_rejection(stream, error)),
        };

        // Messages may have been removed until the consumer existed.
        let stream = StreamInfo::fetch(client, &stream.name).await?;
        record.expected_gaps = gaps_after(start, created.num_pending, &stream);
        self.consumers.write_summary(&mut created.config, &record).await?;

        Ok(record)
    }

    async fn check(&self, stream: &StreamInfo, position: StartPosition) -> Result<(), ConsumerError> {
        if stream.is_work_queue() && position != StartPosition::Oldest {
            let problem =
                format!("stream {} is a work queue, which is always read from its oldest message", stream.name);
            return Err(ConsumerError::unsuitable(problem, "remove --start-at"));
        }

        // Its backlog would be deleted between one relay's consumer and the next.
        if stream.has_interest_retention() {
            let of_account = stream.account_max_consumers(self.consumers.api.client).await?;
            let limit = stream.config.max_consumers.get().or(of_account);
            let needed = stream.state.consumer_count + CONSUMERS_PER_RING;

            if limit.is_some_and(|limit| limit < needed) {
                let problem =
                    format!("interest stream {} must allow {needed} consumers, two for this ring", stream.name);
                return Err(ConsumerError::unsuitable(problem, "raise max_consumers"));
            }
        }

        Ok(())
    }

    /// Deletes the first consumer after the node has failed to start, unless another node has begun to use it.
    pub(in crate::consumer) async fn withdraw(&self) {
        let ConsumerApi { client, stream } = self.consumers.api;
        let Ok(stream) = StreamInfo::fetch(client, stream).await else { return };

        if stream.may_have_unclaimed_messages() {
            let consumer = FIRST_ID.name(self.consumers.ring, RELAY_LABEL);
            tracing::warn!(consumer, "keeping the ring's consumer, because its deletion would drop restored messages");
        } else if let Ok(None) = self.stored_record().await {
            let _ = self.consumers.delete(&[FIRST_ID]).await;
        }
    }
}

/// Marks all messages that are older than this stream as those of another one, which an operator may restore. It
/// changes no position. A mirror's messages can be of any age.
fn cut_at_creation(stream: &StreamInfo) -> Option<StreamCut> {
    let mut before_nanos = stream.created.nanos();

    // A restored stream has messages of its own from before its creation.
    if stream.state.messages > 0 {
        before_nanos = before_nanos.min(stream.state.first_ts.nanos());
    }

    (!stream.is_mirror()).then_some(StreamCut { generation: 0, after: 0, before_nanos })
}

/// An upper bound on the removed messages after `start`, given that at least `present` exist.
fn gaps_after(start: u64, present: u64, stream: &StreamInfo) -> ExpectedGaps {
    let through = stream.state.last_seq;

    // The server's count of deletions may include some before `start`.
    let removed_at_front = stream.removed_through().saturating_sub(start);
    let removed_at_most = removed_at_front + stream.state.num_deleted;

    // With a filter, `present` leaves out the messages of other subjects.
    let sequences_after_start = through.saturating_sub(start);
    let absent_at_most = sequences_after_start.saturating_sub(present);

    ExpectedGaps { through, count: removed_at_most.min(absent_at_most), passed: 0 }
}

fn explain_rejection(stream: &StreamInfo, error: JetStreamError) -> ConsumerError {
    let name = &stream.name;

    match error.code {
        Some(code) if WORK_QUEUE_TAKEN.contains(&code) => ConsumerError::unsuitable(
            format!("stream {name} is a work queue, where the server forbids a second consumer of the same subjects"),
            "delete the other consumer, or select other subjects with --filter",
        ),
        Some(TOO_MANY_CONSUMERS) => ConsumerError::unsuitable(
            format!("the server allows no further consumer of stream {name}"),
            "raise max_consumers of the stream or account, or the server's default_max_consumers",
        ),
        Some(OVERLAPPING_FILTERS) => ConsumerError::unsuitable("the filters overlap", "change --filter"),
        _ => error.into(),
    }
}
