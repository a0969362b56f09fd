//! The relay's JetStream consumer.
//!
//! Each relay creates one under a new name and deletes the older ones, which fences their readers. The consumer's
//! metadata has a summary of the record, from which a ring continues if its bucket is lost.

use serde_json::{Value, json};

use super::record::RelayRecord;
use crate::connect::JetStreamError;
use crate::consumer::jetstream::consumers::{ConsumerApi, purged_since_stop, set_stopped_at};
use crate::consumer::jetstream::names::{DurableId, RELAY_LABEL};
use crate::consumer::jetstream::responses::{ConsumerConfig, WithJson};
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::layout::common_pattern;
use crate::types::{RingName, covers};

const SUMMARY_KEY: &str = "nats-ring.relay";

#[derive(Clone, Copy)]
pub(super) struct RelayConsumers<'a> {
    pub(super) api: ConsumerApi<'a>,
    pub(super) ring: &'a RingName,
}

impl RelayConsumers<'_> {
    pub(super) async fn list(self) -> Result<Vec<DurableId>, JetStreamError> {
        let names = self.api.names().await?;
        Ok(names.iter().filter_map(|name| DurableId::parse_relay(name, self.ring)).collect())
    }

    pub(super) async fn delete(self, ids: &[DurableId]) -> Result<(), JetStreamError> {
        for id in ids {
            self.api.delete(&id.name(self.ring, RELAY_LABEL)).await?;
        }

        Ok(())
    }

    pub(super) async fn read_summary(self) -> Result<Option<RelayRecord>, JetStreamError> {
        let Some(id) = self.list().await?.into_iter().max() else { return Ok(None) };
        let info = self.api.info(&id.name(self.ring, RELAY_LABEL)).await?;

        Ok(info.config.metadata.get(SUMMARY_KEY).and_then(|text| serde_json::from_str(text).ok()))
    }

    /// Does nothing if the consumer with this configuration has the summary already.
    pub(super) async fn write_summary(
        self,
        config: &mut WithJson<ConsumerConfig>,
        summary: &RelayRecord,
    ) -> Result<(), JetStreamError> {
        let mut updated = config.clone();
        updated.set_metadata(SUMMARY_KEY, json!(summary).to_string());

        if updated != *config {
            self.api.update(&updated).await?;
            *config = updated;
        }

        Ok(())
    }

    /// Lets `purged_through` detect a purge from now on.
    pub(super) async fn mark_stopped(self, config: &mut WithJson<ConsumerConfig>) -> Result<(), JetStreamError> {
        let info = self.api.info(&config.name).await?;
        set_stopped_at(config, info.delivered.stream_seq);

        self.api.update(config).await
    }

    /// The last sequence that was purged since the relay of the newest of these consumers stopped, or zero.
    pub(super) async fn purged_through(self, ids: &[DurableId]) -> Result<u64, JetStreamError> {
        let Some(id) = ids.iter().max() else { return Ok(0) };
        let info = self.api.info(&id.name(self.ring, RELAY_LABEL)).await?;

        Ok(purged_since_stop(&info).unwrap_or_default())
    }

    /// The configuration of a consumer that starts at `first_sequence` or earlier.
    pub(super) fn config(
        self,
        id: DurableId,
        stream: &StreamInfo,
        first_sequence: u64,
        summary: &RelayRecord,
    ) -> Value {
        let name = id.name(self.ring, RELAY_LABEL);
        let mut config = json!({
            "name": name,
            "durable_name": name,
            "ack_policy": if stream.keeps_acked_messages() { "none" } else { "explicit" },
            "deliver_policy": "all",
            "metadata": { SUMMARY_KEY: json!(summary).to_string() },
        });

        if !stream.is_work_queue() && !stream.drops_unwanted_schedules() {
            config["deliver_policy"] = "by_start_sequence".into();
            config["opt_start_seq"] = first_sequence.into();
        }

        if needs_consumer_filter(&summary.selection.filters, stream) {
            config["filter_subjects"] = json!(consumer_filters(&summary.selection.filters, stream));
        }

        config
    }
}

/// Whether the relay sees gaps that are not missed messages.
pub(in crate::consumer) fn is_filtered_by_server(filters: &[String], stream: &StreamInfo) -> bool {
    needs_consumer_filter(filters, stream) || stream.is_partial_mirror()
}

/// Without a filter, every gap is a missed message. But the other kinds of stream would keep or delete messages that
/// this ring does not want.
fn needs_consumer_filter(filters: &[String], stream: &StreamInfo) -> bool {
    !stream.keeps_acked_messages() && !selects_all(filters, stream)
}

/// Where several filters are unsafe, one wider filter replaces them, and the relay acknowledges the other messages.
fn consumer_filters(filters: &[String], stream: &StreamInfo) -> Vec<String> {
    if stream.supports_several_filters() || !stream.allows_wider_filter() {
        return filters.to_vec();
    }

    Vec::from_iter(filters.iter().cloned().reduce(|common, filter| common_pattern(&common, &filter)))
}

fn selects_all(filters: &[String], stream: &StreamInfo) -> bool {
    let stored = if stream.stores_other_subjects() { vec![">"] } else { stream.subjects() };
    filters.is_empty() || stored.iter().all(|subject| filters.iter().any(|filter| covers(filter, subject)))
}
