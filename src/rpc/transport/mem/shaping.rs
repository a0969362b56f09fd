//! The bandwidth, latency and queue of the link between one node and the switch. Like TCP, it keeps messages in order.
//!
//! A message's arrival time is fixed when it enters the link, so a new shape affects only later messages.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::delivery::now;

/// Bytes in flight per direction before messages are dropped: the NATS server's default `max_pending`.
const QUEUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The approximate size of a message's protocol line and reply subject.
const FRAMING_BYTES: usize = 64;

/// The speed of one direction of a node's link to NATS. The default has no latency and unlimited bandwidth.
///
/// ```no_run
/// use std::time::Duration;
///
/// use nats_ring::testing::{LinkShape, TestRing};
///
/// # fn example(ring: &TestRing) {
/// let slow = LinkShape::default().latency(Duration::from_millis(200)).bandwidth(20_000_000);
/// ring.set_link_shape("node-1", slow, LinkShape::default());
/// # }
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkShape {
    latency: Duration,
    bits_per_second: Option<NonZeroU64>,
    stall: Duration,
}

impl LinkShape {
    /// Delays everything by `latency`.
    #[must_use]
    pub fn latency(self, latency: Duration) -> Self {
        Self { latency, ..self }
    }

    /// Limits the bandwidth, so that messages queue behind each other. Zero means no limit.
    #[must_use]
    pub fn bandwidth(self, bits_per_second: u64) -> Self {
        Self { bits_per_second: NonZeroU64::new(bits_per_second), ..self }
    }

    /// Transmits nothing for this long after the shape is set, and then delivers what has queued up.
    #[must_use]
    pub fn stall(self, stall: Duration) -> Self {
        Self { stall, ..self }
    }

    fn transmission_time(self, bytes: usize) -> Duration {
        let bits = 8 * (bytes + FRAMING_BYTES) as u64;
        Duration::from_nanos(self.bits_per_second.map_or(0, |rate| bits * 1_000_000_000 / rate))
    }
}

/// Both directions of a link, as seen from the node.
#[derive(Debug, Default)]
pub struct ShapedLink {
    /// From the node to the switch.
    pub outbound: Pipe,
    /// From the switch to the node.
    pub inbound: Pipe,
}

/// One direction of a link. It delays nothing until it is given a shape.
#[derive(Debug, Default)]
pub struct Pipe(Mutex<Option<LinkQueue>>);

#[derive(Debug)]
struct LinkQueue {
    shape: LinkShape,
    stalled_until: Instant,
    /// When the last message will have been transmitted.
    busy_until: Instant,
    /// The arrival time and size of each message in flight.
    in_flight: VecDeque<(Instant, usize)>,
    in_flight_bytes: usize,
}

impl LinkQueue {
    fn forget_arrived(&mut self, now: Instant) {
        while let Some(&(arrival, bytes)) = self.in_flight.front()
            && arrival <= now
        {
            self.in_flight.pop_front();
            self.in_flight_bytes -= bytes;
        }
    }

    /// When a message of no size would arrive. It overtakes nothing, even if the latency has fallen.
    fn next_arrival(&self, now: Instant) -> Instant {
        let arrival = self.busy_until.max(now) + self.shape.latency;
        self.in_flight.back().map_or(arrival, |(last, _)| arrival.max(*last))
    }
}

impl Pipe {
    fn queue(&self) -> MutexGuard<'_, Option<LinkQueue>> {
        self.0.lock()
    }

    /// Sets the shape for later messages. A stall that has begun is not cut short.
    pub fn set_shape(&self, shape: LinkShape) {
        let now = now();
        let empty =
            LinkQueue { shape, stalled_until: now, busy_until: now, in_flight: VecDeque::new(), in_flight_bytes: 0 };
        let mut queue = self.queue();
        let queue = queue.get_or_insert(empty);

        queue.shape = shape;
        queue.stalled_until = queue.stalled_until.max(now + shape.stall);
        queue.busy_until = queue.busy_until.max(queue.stalled_until);
    }

    pub(super) fn is_shaped(&self) -> bool {
        self.queue().is_some()
    }

    /// Queues a message and returns the time until it arrives, or `None` if the queue is full.
    pub(super) fn send(&self, bytes: usize) -> Option<Duration> {
        let mut queue = self.queue();
        let Some(queue) = queue.as_mut() else { return Some(Duration::ZERO) };
        let now = now();
        queue.forget_arrived(now);
        if queue.in_flight_bytes + bytes > QUEUE_BYTES_MAX {
            return None;
        }

        queue.busy_until = queue.busy_until.max(now) + queue.shape.transmission_time(bytes);
        let arrival = queue.next_arrival(now);
        queue.in_flight.push_back((arrival, bytes));
        queue.in_flight_bytes += bytes;
        Some(arrival - now)
    }

    /// The delay of a small message on the bus's connection, behind everything that is queued.
    pub fn delay_behind_queue(&self) -> Duration {
        self.queue().as_ref().map_or(Duration::ZERO, |queue| {
            let now = now();
            queue.next_arrival(now) - now
        })
    }

    /// The delay of a small message on another connection. Connections share the link fairly, so it skips the queue.
    pub fn delay_beside_queue(&self) -> Duration {
        let delay = |queue: &LinkQueue| queue.stalled_until.saturating_duration_since(now()) + queue.shape.latency;
        self.queue().as_ref().map_or(Duration::ZERO, delay)
    }
}
