//! The requests of `nats-ring export` and `import`. Each method makes one round of calls, and the caller retries.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::export::{
    ExportRequest, ExportResponse, HoldRequest, PageDetails, StateCensus, StateCursor, StreamProgress,
};
use super::import::{ImportDetails, ImportStart};
use super::plan::ImportPlan;
use super::records::{ImportRequest, RecordDetails};
use crate::rpc::{CallError, Caller, OneCall, Resend};
use crate::service::ServiceError;
use crate::state::data::frozen::KeyItem;
use crate::state::data::imported::SourcePosition;
use crate::state::data::sends::SendMarks;
use crate::state::operator::client::StateClient;
use crate::state::protocol::inspection::{decode_extended, encode};
use crate::state::protocol::operation::InternalOperation;
use crate::types::{KeyHash, PartitionCount, PartitionId};

/// A request has this many positions and lanes at most, unless one position has more lanes.
const REQUEST_MAX_LANES: usize = 1024;

/// What has become of one imported item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImportOutcome {
    Stored,
    /// The ring has the item already.
    Present,
    /// The key keeps another state or other timers.
    Different,
}

impl ImportOutcome {
    fn decode(reply: &[u8]) -> Result<Self, ServiceError> {
        Ok(match decode_extended::<bool, bool>(reply)? {
            (true, _) => Self::Stored,
            (false, Some(true)) => Self::Different,
            (false, _) => Self::Present,
        })
    }
}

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
        let response = self
            .client
            .request(self.key_of(partition), InternalOperation::Census, encode(&prefix)?, Resend::Read)
            .await?;
        let (census, details) = decode_extended(&response)?;

        Ok(StateCensus { details: details.unwrap_or_default(), ..census })
    }

    pub(super) async fn hold(&self, partition: PartitionId, request: HoldRequest) -> Result<SendMarks, CallError> {
        self.client.call(self.key_of(partition), InternalOperation::Hold, encode(&request)?, Resend::Read).await
    }

    pub(super) fn partition_of(&self, key: &str) -> Option<PartitionId> {
        self.caller.partition_of(key.as_bytes())
    }

    /// The request for the first page freezes the partition, and also returns its marks.
    pub(crate) async fn export_page(
        &self,
        partition: PartitionId,
        census: StateCensus,
        prefix: &str,
        after: Option<StateCursor>,
        max_bytes: usize,
    ) -> Result<(ExportResponse, SendMarks), CallError> {
        let request = ExportRequest { census, prefix: prefix.to_owned(), after, max_bytes };

        // An owner of release 0.8 exports no sends and jobs without these.
        let knows_sends = Some(true);
        let knows_jobs = Some(true);
        let payload = encode(&(request, knows_sends, knows_jobs))?;
        let encoded =
            self.client.request(self.key_of(partition), InternalOperation::Export, payload, Resend::Read).await?;

        let (mut response, details) = decode_extended(&encoded)?;
        let PageDetails { origin, timers, marks } =
            details.unwrap_or(PageDetails { origin: census.ring, ..PageDetails::default() });

        if let ExportResponse::Page { progress, items, .. } = &mut response {
            progress.iter_mut().for_each(|progress| progress.origin = origin);
            items.iter_mut().zip(timers).for_each(|((_, item), id)| item.set_timer_id(id));
        }

        Ok((response, marks))
    }

    /// Stores items in any order, with one message per owner.
    pub(crate) async fn import(
        &self,
        plan: &ImportPlan,
        items: impl Iterator<Item = (Bytes, KeyItem)>,
        overwrite: bool,
    ) -> Result<Vec<Result<ImportOutcome, CallError>>, ServiceError> {
        let fingerprint = plan.file.has_pending_work().then_some(plan.id.fingerprint);

        let call = |(key, item)| {
            let details = RecordDetails { timer_id: KeyItem::timer_id(&item), fingerprint };
            let payload = encode(&(ImportRequest { item, overwrite }, Some(details)))?;
            let operation = InternalOperation::Import.name().to_owned();

            Ok(OneCall { key, partition: None, operation, payload, resend: Resend::Once(None) })
        };

        let calls = items.map(call).collect::<Result<_, ServiceError>>()?;
        let replies = self.caller.call_many(calls, self.timeout).await;

        Ok(replies.into_iter().map(|reply| Ok(ImportOutcome::decode(&reply?.payload)?)).collect())
    }

    /// Tells a partition that the import begins, and gives it the file's stream positions. Returns false if it will
    /// give messages other turn IDs than the exported ring did.
    pub(crate) async fn begin_import(&self, partition: PartitionId, plan: &ImportPlan) -> Result<bool, CallError> {
        if !plan.begins {
            return Ok(true);
        }

        let sources = &plan.file.positions;
        let start = SourcePosition::common_start(sources);
        let details =
            ImportDetails { origin: plan.file.origin.clone(), has_pending_work: plan.file.has_pending_work() };

        let most_lanes = sources.iter().map(|source| source.lanes.len()).max().unwrap_or(0);
        let sources_per_request = (REQUEST_MAX_LANES / (1 + most_lanes)).max(1);
        let without_sources = sources.is_empty().then_some(&[][..]);
        let mut keeps_ids = false;

        for part in sources.chunks(sources_per_request).chain(without_sources) {
            let import = ImportStart { id: plan.id.clone(), start: start.clone(), sources: part.to_vec() };
            let payload = encode(&(import, Some(&details)))?;
            let key = self.key_of(partition);

            let response =
                self.client.request(key, InternalOperation::BeginImport, payload, Resend::Once(None)).await?;
            let ((), has_origin) = decode_extended(&response)?;
            keeps_ids = has_origin == Some(true) || part.is_empty();
        }

        Ok(keeps_ids)
    }

    pub(crate) async fn finish_import(&self, partition: PartitionId, plan: &ImportPlan) -> Result<(), CallError> {
        if !plan.finishes(partition) {
            return Ok(());
        }

        self.client
            .call(self.key_of(partition), InternalOperation::FinishImport, encode(&plan.id)?, Resend::Once(None))
            .await
    }

    fn key_of(&self, partition: PartitionId) -> &str {
        &self.partition_keys[partition.index()]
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
