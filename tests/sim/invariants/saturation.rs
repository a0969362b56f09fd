//! Checks that links that are saturated, and have no other fault, neither drop a replica nor multiply the traffic.

use nats_ring::internals::coord::Claim;
use nats_ring::internals::rpc::Message;
use nats_ring::types::PartitionId;

use super::{Held, ensure};
use crate::values::LARGE_BYTES_MIN;

const KEEPS_REPLICAS: &str = "saturation drops no replica";
const SENDS_ONCE: &str = "saturation does not multiply the bytes sent";
const REPLICAS: usize = 3;

/// The traffic caused by large values.
#[derive(Default)]
pub(crate) struct Saturation {
    needed_bytes: usize,
    sent_bytes: usize,
}

impl Saturation {
    /// Records a request whose value had to reach or leave the owner.
    pub(crate) fn routed(&mut self, bytes: usize) {
        self.needed_bytes += bytes;
    }

    /// Records a change that the owner has to send to its followers.
    pub(crate) fn appended(&mut self, bytes: usize) {
        if bytes >= LARGE_BYTES_MIN {
            self.needed_bytes += (REPLICAS - 1) * bytes;
        }
    }

    pub(super) fn published(&mut self, message: &Message) {
        if message.payload.len() >= LARGE_BYTES_MIN {
            self.sent_bytes += message.payload.len();
        }
    }

    pub(super) fn claimed(partition: PartitionId, claim: &Claim) -> Held {
        ensure(claim.replicas.len() >= REPLICAS, KEEPS_REPLICAS, || format!("partition {partition}: {claim:?}"))
    }

    /// Call this once the replicas have caught up.
    pub(crate) fn check_traffic(self) -> Held {
        let Self { needed_bytes, sent_bytes } = self;
        ensure(sent_bytes <= needed_bytes * 3 / 2, SENDS_ONCE, || format!("sent {sent_bytes}, needed {needed_bytes}"))
    }
}
