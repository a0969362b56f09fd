//! Polls owners for recent writes to the partitions that a near cache is serving. Each owner gets one message per
//! round, with several rounds per `max_staleness`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::MissedTickBehavior;

use super::entries::{NearEntries, PollTarget, PolledChanges};
use crate::cache::client::cache_client::CacheClient;
use crate::cache::client::decode::decode_response;
use crate::cache::protocol::command::{CacheResponse, Command};
use crate::rpc::{OneCall, Reply};
use crate::types::{Consistency, PartitionId, Time, Version};

/// Polls per `max_staleness`. There are several, so that one lost or late poll does not let the entries lapse.
const POLLS_PER_STALENESS: u32 = 4;
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Capped because owners remember recent writes only briefly.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Delay before polling newly read partitions, so that concurrent first reads share a poll.
const LINGER: Duration = Duration::from_millis(2);

impl NearEntries {
    /// Polls forever. Idles while no partition is in use.
    pub(super) async fn poll_loop(self: Arc<Self>, client: CacheClient) {
        let interval = (self.max_staleness / POLLS_PER_STALENESS).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);

        // Owners are polled concurrently, and this timeout bounds the delay that an unresponsive one causes.
        let client = client.with_consistency(Consistency::Eventual).with_timeouts(2 * interval, 2 * interval);
        let mut rounds = tokio::time::interval(interval);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            // A regular round polls every partition in use. A wake-up between rounds polls only the newly read ones.
            let only_new = tokio::select! {
                biased;
                _ = rounds.tick() => false,
                () = self.poll_needed.notified() => {
                    tokio::time::sleep(LINGER).await;
                    true
                }
            };

            let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for PollTarget { owner, partition, since } in self.partitions_to_poll(only_new) {
                by_owner.entry(owner).or_default().push((partition, since));
            }

            if by_owner.is_empty() && !only_new {
                // Sleep until the next read, and leave its notification for the `select!` above.
                self.poll_needed.notified().await;
                self.poll_needed.notify_one();
            }

            join_all(by_owner.into_values().map(|partitions| self.poll_owner(&client, partitions))).await;
        }
    }

    async fn poll_owner(&self, client: &CacheClient, partitions: Vec<(PartitionId, Option<Version>)>) {
        let sent_at = self.now();
        let call = |(partition, since): &(PartitionId, Option<Version>)| {
            let command = Command::Changes { since: *since };
            let (payload, resend) = client.prepare_payload(&[], &command).ok()?;
            let key = Bytes::new();
            let operation = command.name().to_owned();

            Some(OneCall { key, partition: Some(*partition), operation, payload, resend })
        };

        let Some(calls) = partitions.iter().map(call).collect() else { return };
        for ((partition, _), reply) in partitions.iter().zip(client.call_many(calls).await) {
            match reply {
                Ok(reply) => self.handle_poll_reply(*partition, sent_at, &reply),
                // Cached entries lapse by themselves. An owner too old to support this command simply gets nothing
                // cached.
                Err(error) => {
                    tracing::debug!(%partition, %error, "near cache: cannot fetch recent changes from the owner")
                }
            }
        }
    }

    fn handle_poll_reply(&self, partition: PartitionId, sent_at: Time, reply: &Reply) {
        if let Ok(CacheResponse::Changes { upto, keys, usual: default_level }) = decode_response(reply) {
            self.apply_changes(
                partition,
                sent_at,
                PolledChanges { owner: &reply.node, epoch: reply.epoch, upto, keys, default_level },
            );
        }
    }
}
