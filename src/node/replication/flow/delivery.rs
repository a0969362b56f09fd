//! Waits for the reply to a replication message for as long as the message may only be queued.
//!
//! NATS runs over TCP, so a late message is rarely lost, and sending it again would lengthen the queue. NATS also keeps
//! the order of one connection's messages, and a peer answers them in order. A message is therefore lost if a later one
//! has been answered. A small *probe* serves as that later message when there is no other.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use super::peers::{ReplicationLink, Transmission};
use crate::node::replication::wire::encode_probe;
use crate::replica::ReplicationFailure;
use crate::rpc::{Bus, Headers, RequestError};
use crate::types::Clock;

/// The longest wait for a reply. The peer counts as silent long before that.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// A late message is checked this often per probe interval.
const CHECKS_PER_PROBE: u32 = 8;

/// The route of messages to one peer.
pub(in crate::node::replication) struct PeerChannel<'a> {
    pub(in crate::node::replication) bus: &'a dyn Bus,
    pub(in crate::node::replication) clock: &'a dyn Clock,
    pub(in crate::node::replication) link: &'a ReplicationLink,
    pub(in crate::node::replication) subject: &'a str,
    /// The time until the first probe, and between probes.
    pub(in crate::node::replication) probe_interval: Duration,
}

impl PeerChannel<'_> {
    /// Sends a message and returns the reply. Fails with a timeout once the message is known to be lost.
    pub(in crate::node::replication) async fn request(
        &self,
        headers: Headers,
        message: Bytes,
    ) -> Result<Bytes, ReplicationFailure> {
        let connects = self.bus.connects();
        let transmission = self.link.transmit(self.clock.now(), message.len());
        let mut reply = self.bus.request(self.subject, headers, message, REPLY_TIMEOUT);

        let result = match tokio::time::timeout(self.probe_interval, &mut reply).await {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = reply => result,
                failure = Box::pin(self.detect_loss(&transmission, connects)) => return Err(failure),
            },
        };

        match result {
            Ok(reply) => {
                transmission.record_reply(self.clock.now());
                Ok(reply.payload)
            }
            Err(RequestError::NoResponders(_)) => Err(ReplicationFailure::NoResponders),
            Err(RequestError::Timeout(..) | RequestError::NotSent(_)) => Err(ReplicationFailure::Timeout),
        }
    }

    /// Completes once the message is known to be lost. `connects` identifies the connection that it was sent on.
    async fn detect_loss(&self, message: &Transmission<'_>, connects: u64) -> ReplicationFailure {
        let check_interval = self.probe_interval / CHECKS_PER_PROBE;
        let mut probes = FuturesUnordered::new();

        while !message.is_overtaken() {
            if !self.bus.is_connected() || self.bus.connects() != connects {
                return ReplicationFailure::Timeout;
            }

            if self.link.take_probe_turn(self.clock.now(), self.probe_interval) {
                probes.push(self.probe());
            }

            tokio::select! {
                biased;
                Some(result) = probes.next() => if let Err(RequestError::NoResponders(_)) = result {
                    return ReplicationFailure::NoResponders;
                },
                () = tokio::time::sleep(check_interval) => {}
            }
        }

        // Replies that wait for the peer's write-ahead log leave from separate tasks, slightly out of order. On a
        // busy link, a large message can get between them.
        let round_trip = self.link.recent_round_trip(self.clock.now());
        tokio::time::sleep(round_trip.clamp(check_interval, self.probe_interval)).await;
        ReplicationFailure::Timeout
    }

    async fn probe(&self) -> Result<(), RequestError> {
        let probe = encode_probe();
        let transmission = self.link.transmit(self.clock.now(), probe.len());

        self.bus.request(self.subject, Headers::new(), probe, REPLY_TIMEOUT).await?;
        transmission.record_reply(self.clock.now());

        Ok(())
    }
}
