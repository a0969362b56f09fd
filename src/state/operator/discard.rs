//! Discards the sends that wait for a key, wherever they are. Start at `StateClient::discard_sends`.
//!
//! Only the key's owner discards, because a sender cannot know whether its delivery has arrived. The client therefore
//! repeats the request until the senders have delivered what they had at its start.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};

use super::client::{CONCURRENT_PARTITIONS, StateClient};
use crate::rpc::{CallError, Resend};
use crate::service::ServiceError;
use crate::state::data::rows::MessageId;
use crate::state::protocol::inspection::{UndeliveredRange, UndeliveredRequest, encode};
use crate::state::protocol::operation::InternalOperation;

const ROUND_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct DiscardOutcome {
    pub(crate) count: u64,
    /// False if a sender could not be asked, or could not deliver.
    #[cfg_attr(not(feature = "cli"), expect(dead_code))]
    pub(crate) is_complete: bool,
}

/// The partitions that have sends for the key, each by one of its keys, with the first and the last position.
type Senders = BTreeMap<String, (MessageId, MessageId)>;

impl StateClient {
    /// Discards the sends that wait for the key, and returns their number. Those that are still at their senders are
    /// discarded as they arrive, unless their deliveries make no progress for the [timeout](Self::with_timeout). The
    /// key's own sends to other keys stay.
    ///
    /// # Errors
    /// [`CallError`] as for any call, or `precondition_failed` if the key only waits for another key that is full.
    pub async fn discard_sends(&self, key: &str) -> Result<u64, CallError> {
        Ok(self.discard(key).await?.count)
    }

    pub(crate) async fn discard(&self, key: &str) -> Result<DiscardOutcome, CallError> {
        // A caller that cannot address partitions reaches only the sends that have arrived.
        if self.caller.partition_of(key.as_bytes()).is_none() {
            return Ok(DiscardOutcome { count: self.discard_received(key).await?, is_complete: false });
        }

        let partitions = self.key_per_partition()?.into_iter().map(|partition| (partition, None));
        let (mut senders, mut is_complete) = self.find_senders(key, partitions.collect()).await;

        let mut count = self.discard_received(key).await?;
        let mut stalled_for = Duration::ZERO;

        while !senders.is_empty() && stalled_for < self.timeout {
            tokio::time::sleep(ROUND_INTERVAL).await;

            let partitions = senders.iter().map(|(partition, (_, last))| (partition.clone(), Some(*last)));
            let (remaining, have_all_responded) = self.find_senders(key, partitions.collect()).await;

            is_complete &= have_all_responded;
            stalled_for = if remaining == senders { stalled_for + ROUND_INTERVAL } else { Duration::ZERO };
            senders = remaining;

            // An error would hide that sends have been discarded.
            match self.discard_received(key).await {
                Ok(discarded) => count += discarded,
                Err(_) => return Ok(DiscardOutcome { count, is_complete: false }),
            }
        }

        Ok(DiscardOutcome { count, is_complete: is_complete && senders.is_empty() })
    }

    async fn discard_received(&self, key: &str) -> Result<u64, CallError> {
        self.call(key, InternalOperation::Discard, Bytes::new(), Resend::Once(None)).await
    }

    /// Asks each partition for its sends up to a position. Also returns whether all have responded.
    async fn find_senders(&self, key: &str, partitions: Vec<(String, Option<MessageId>)>) -> (Senders, bool) {
        let ask = |(partition, through): (String, _)| async move {
            let range = self.find_undelivered(key, &partition, through).await;
            (partition, range)
        };

        let responses: Vec<_> = stream::iter(partitions).map(ask).buffered(CONCURRENT_PARTITIONS).collect().await;
        let have_all_responded = responses.iter().all(|(_, range)| range.is_ok());
        let senders = responses.into_iter().filter_map(|(partition, range)| Some((partition, range.ok()??)));

        (senders.collect(), have_all_responded)
    }

    async fn find_undelivered(
        &self,
        key: &str,
        partition: &str,
        through: Option<MessageId>,
    ) -> Result<UndeliveredRange, CallError> {
        let target = self.caller.partition_of(key.as_bytes());
        let target = target.ok_or_else(|| ServiceError::bad_request("the key's partition is not known"))?;
        let payload = encode(&UndeliveredRequest { to: key.to_owned(), target, through })?;

        self.call(partition, InternalOperation::Undelivered, payload, Resend::Read).await
    }
}
