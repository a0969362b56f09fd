//! Polls owners for recent writes to the partitions that a near cache is serving. Each owner gets one message per
//! round, with several rounds per staleness bound.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use tokio::time::MissedTickBehavior;

use super::kept::{NearEntries, News};
use crate::cache::client::{CacheClient, answer_of};
use crate::cache::command::{Answer, Command};
use crate::rpc::{OneCall, Reply};
use crate::types::{Consistency, PartitionId, Time, Version};

/// Polls per staleness bound, so that one lost or late poll does no harm.
const WITHIN_STALENESS: u32 = 4;
const EVERY_MIN: Duration = Duration::from_millis(10);
/// Capped because owners remember recent writes only briefly.
const EVERY_MAX: Duration = Duration::from_secs(5);
/// Linger before polling new partitions, so that concurrent first reads share a poll.
const TOGETHER: Duration = Duration::from_millis(2);

impl NearEntries {
    /// Polls forever. Idles while no partition is in use.
    pub(super) async fn keep_asking(self: Arc<Self>, client: CacheClient) {
        let every = (self.max_staleness / WITHIN_STALENESS).clamp(EVERY_MIN, EVERY_MAX);
        // Owners are polled concurrently, and this timeout bounds the delay that an unresponsive one causes.
        let client = client.with_consistency(Consistency::Eventual).with_timeouts(2 * every, 2 * every);
        let mut rounds = tokio::time::interval(every);
        rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let only_new = tokio::select! {
                biased;
                _ = rounds.tick() => false,
                () = self.is_wanted.notified() => {
                    tokio::time::sleep(TOGETHER).await;
                    true
                }
            };
            let mut by_owner: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (owner, partition, place) in self.in_use(only_new) {
                by_owner.entry(owner).or_default().push((partition, place));
            }
            if by_owner.is_empty() && !only_new {
                self.is_wanted.notified().await;
                self.is_wanted.notify_one();
            }
            join_all(by_owner.into_values().map(|partitions| self.ask(&client, partitions))).await;
        }
    }

    async fn ask(&self, client: &CacheClient, partitions: Vec<(PartitionId, Option<Version>)>) {
        let sent = self.now();
        let call = |(partition, since): &(PartitionId, Option<Version>)| {
            let command = Command::Changes { since: *since };
            let (payload, resend) = client.prepared(&[], &command).ok()?;
            let (key, operation) = (Bytes::new(), command.name().to_owned());
            Some(OneCall { key, partition: Some(*partition), operation, payload, resend })
        };
        let Some(calls) = partitions.iter().map(call).collect() else { return };
        for ((partition, _), reply) in partitions.iter().zip(client.call_many(calls).await) {
            match reply {
                Ok(reply) => self.told(*partition, sent, &reply),
                // Cached entries lapse by themselves. An owner too old to support this command simply gets nothing
                // cached.
                Err(error) => {
                    tracing::debug!(%partition, %error, "near cache: cannot fetch recent changes from the owner")
                }
            }
        }
    }

    fn told(&self, partition: PartitionId, sent: Time, reply: &Reply) {
        if let Ok(Answer::Changes { upto, keys, usual }) = answer_of(reply) {
            self.heard(partition, sent, News { owner: &reply.node, epoch: reply.epoch, upto, keys, usual });
        }
    }
}
