//! The requests of `nats-ring export` and `import`. Each method makes one round of calls, and the caller retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::backup::{
    CENSUS_OPERATION, EXPORT_OPERATION, ExportRequest, ExportResponse, ExportedIds, FINISH_IMPORT_OPERATION,
    IMPORT_POSITIONS_OPERATION, PositionImport, PositionImportId, StateCensus, StateCursor, StreamProgress,
};
use super::client::StateClient;
use super::data::frozen::KeyItem;
use super::data::imported::SourcePosition;
use super::inspection::{IMPORT_OPERATION, ImportRequest, decode, decode_extended, encode};
use crate::consumer::StreamOrigin;
use crate::rpc::{CallError, Caller, OneCall, Resend};
use crate::service::ServiceError;
use crate::types::{KeyHash, PartitionCount, PartitionId};

/// A request has this many positions and lanes at most, unless one position has more lanes.
const REQUEST_MAX_LANES: usize = 1024;

pub(crate) struct StateBackupClient {
    caller: Arc<dyn Caller>,
    client: StateClient,
    timeout: Duration,
    /// The key by which each partition is addressed.
    partition_keys: Vec<String>,
}

impl StateBackupClient {
    pub(crate) fn new(caller: Arc<dyn Caller>, timeout: Duration) -> Result<Self, ServiceError> {
        let client = StateClient::new(Arc::clone(&caller)).with_timeout(timeout);
        let partition_keys = client.key_per_partition()?;

        Ok(Self { caller, client, timeout, partition_keys })
    }

    pub(crate) async fn census(&self, partition: PartitionId, prefix: &str) -> Result<StateCensus, CallError> {
        self.client.call(self.key_of(partition), CENSUS_OPERATION, encode(&prefix)?, Resend::Read).await
    }

    pub(crate) async fn export_page(
        &self,
        partition: PartitionId,
        census: StateCensus,
        prefix: &str,
        after: Option<StateCursor>,
        max_bytes: usize,
    ) -> Result<ExportResponse, CallError> {
        let request = ExportRequest { census, prefix: prefix.to_owned(), after, max_bytes };
        let encoded =
            self.client.request(self.key_of(partition), EXPORT_OPERATION, encode(&request)?, Resend::Read).await?;

        let (mut response, ids) = decode_extended(&encoded)?;
        let ExportedIds { origin, timers } = ids.unwrap_or(ExportedIds { origin: census.ring, timers: Vec::new() });

        if let ExportResponse::Page { progress, items, .. } = &mut response {
            progress.iter_mut().for_each(|progress| progress.origin = origin);
            items.iter_mut().zip(timers).for_each(|((_, item), id)| item.set_timer_id(id));
        }

        Ok(response)
    }

    /// Stores items of distinct keys with one message per owner. A result is false if the key keeps what it has.
    pub(crate) async fn import(
        &self,
        items: impl Iterator<Item = (Bytes, KeyItem)>,
        overwrite: bool,
    ) -> Result<Vec<Result<bool, CallError>>, ServiceError> {
        let call = |(key, item)| {
            let timer_id = KeyItem::timer_id(&item);
            let payload = encode(&(ImportRequest { item, overwrite }, timer_id))?;
            let operation = IMPORT_OPERATION.to_owned();

            Ok(OneCall { key, partition: None, operation, payload, resend: Resend::Once(None) })
        };

        let calls = items.map(call).collect::<Result<_, ServiceError>>()?;
        let replies = self.caller.call_many(calls, self.timeout).await;

        Ok(replies.into_iter().map(|reply| Ok(decode(&reply?.payload)?)).collect())
    }

    /// Gives a partition the positions of all partitions of the exported ring. It does not consume until
    /// `finish_import`. Returns whether it will give messages the same turn IDs as that ring.
    pub(crate) async fn import_positions(
        &self,
        partition: PartitionId,
        id: &PositionImportId,
        sources: &[SourcePosition],
        origin: Option<&StreamOrigin>,
    ) -> Result<bool, CallError> {
        let start = SourcePosition::common_start(sources);
        let most_lanes = sources.iter().map(|source| source.lanes.len()).max().unwrap_or(0);
        let sources_per_request = (REQUEST_MAX_LANES / (1 + most_lanes)).max(1);
        let mut keeps_ids = false;

        for part in sources.chunks(sources_per_request) {
            let import = PositionImport { id: id.clone(), start: start.clone(), sources: part.to_vec() };
            let payload = encode(&(import, origin))?;
            let key = self.key_of(partition);

            let response = self.client.request(key, IMPORT_POSITIONS_OPERATION, payload, Resend::Once(None)).await?;
            let ((), has_origin) = decode_extended(&response)?;
            keeps_ids = has_origin == Some(true);
        }

        Ok(keeps_ids)
    }

    pub(crate) async fn finish_import(&self, partition: PartitionId, id: &PositionImportId) -> Result<(), CallError> {
        self.client.call(self.key_of(partition), FINISH_IMPORT_OPERATION, encode(id)?, Resend::Once(None)).await
    }

    fn key_of(&self, partition: PartitionId) -> &str {
        &self.partition_keys[partition.index()]
    }
}

impl PositionImportId {
    /// `sources` must be in the order of their partitions.
    pub(crate) fn new(sources: &[SourcePosition], prefix: &str) -> Result<Self, ServiceError> {
        Ok(Self { fingerprint: xxh3_64(&encode(&sources)?), prefix: prefix.to_owned() })
    }
}

impl StreamProgress {
    pub(crate) fn into_source(
        self,
        partition: PartitionId,
        partitions: PartitionCount,
        key_hash: KeyHash,
    ) -> SourcePosition {
        SourcePosition {
            partition,
            partitions,
            key_hash,
            selection: self.position.selection(),
            sequence: self.position.through(),
            time_ns: self.position.newest_nanos(),
            lanes: self.lanes,
        }
    }
}
