//! Measures a link's delivery rate, and derives a window of unacknowledged bytes from it. Does no I/O.

use std::time::Duration;

use crate::types::Time;

/// The period over which the rate is averaged. A link that is idle for this long starts again from the minimum window.
const RATE_PERIOD: Duration = Duration::from_secs(1);
/// A tenth of a second at 5 Mbit/s.
const WINDOW_MIN_BYTES: usize = 64 * 1024;
/// Well below the 64 MiB at which a NATS server disconnects a slow consumer.
const WINDOW_MAX_BYTES: usize = 8 * 1024 * 1024;
/// If round trips stay long for this long, even under a light load, the link's latency has risen.
const ROUND_TRIP_MEMORY: Duration = Duration::from_secs(30);

/// A moving average of acknowledged bytes. It never extrapolates from a fast reply, so it does not overestimate a link.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DeliveryRate {
    bytes_per_period: f64,
    updated_at: Time,
}

impl DeliveryRate {
    pub(crate) fn record(&mut self, now: Time, bytes: usize) {
        self.bytes_per_period = self.decayed(now) + bytes as f64;
        self.updated_at = now;
    }

    /// The bytes that are delivered in `duration` at the current rate.
    pub(crate) fn bytes_in(&self, now: Time, duration: Duration) -> usize {
        (self.decayed(now) * duration.div_duration_f64(RATE_PERIOD)) as usize
    }

    fn decayed(&self, now: Time) -> f64 {
        let elapsed_periods = now.since(self.updated_at).div_duration_f64(RATE_PERIOD);

        self.bytes_per_period * (1.0 - elapsed_periods).max(0.0)
    }
}

/// The unacknowledged bytes on one link, and their limit. The limit grows until messages queue for `queue_delay`.
#[derive(Debug, Clone)]
pub(crate) struct SendWindow {
    queue_delay: Duration,
    initial_bytes: usize,
    in_flight_bytes: usize,
    rate: DeliveryRate,
    shortest_round_trip: Option<Duration>,
    /// When a round trip last showed no queue.
    unqueued_at: Time,
    /// The average rate rises too slowly for a burst. Like TCP's slow start, this limit doubles with each round trip
    /// that shows no queue. It lapses after `RATE_PERIOD` without growth.
    burst_bytes: usize,
    burst_ends_at: Time,
}

impl SendWindow {
    pub(crate) fn new(queue_delay: Duration) -> Self {
        Self {
            queue_delay,
            initial_bytes: WINDOW_MIN_BYTES,
            in_flight_bytes: 0,
            rate: DeliveryRate::default(),
            shortest_round_trip: None,
            unqueued_at: Time::ZERO,
            burst_bytes: 0,
            burst_ends_at: Time::ZERO,
        }
    }

    /// Sets the limit of an idle or very slow link.
    pub(crate) fn starting_at(self, initial_bytes: usize) -> Self {
        Self { initial_bytes, ..self }
    }

    /// The bytes that may be sent now. While this is not zero, one message of any size may be sent.
    pub(crate) fn room_bytes(&self, now: Time) -> usize {
        // Twice the round trip lets the window of a distant peer grow quickly.
        let covered = self.queue_delay + 2 * self.shortest_round_trip.unwrap_or_default();
        let limit_bytes = self.rate.bytes_in(now, covered).clamp(self.min_bytes(now), WINDOW_MAX_BYTES);

        limit_bytes.saturating_sub(self.in_flight_bytes)
    }

    fn min_bytes(&self, now: Time) -> usize {
        if now < self.burst_ends_at { self.burst_bytes } else { self.initial_bytes }
    }

    pub(crate) fn occupy(&mut self, bytes: usize) {
        self.in_flight_bytes += bytes;
    }

    /// Frees the room of a message, whether or not it was delivered.
    pub(crate) fn release(&mut self, bytes: usize) {
        self.in_flight_bytes -= bytes;
    }

    /// Makes the next delivery the measure of the link's latency, which may have risen.
    pub(crate) fn forget_round_trip(&mut self) {
        self.shortest_round_trip = None;
    }

    pub(crate) fn record_delivery(&mut self, now: Time, sent_at: Time, bytes: usize) {
        let is_light = self.in_flight_bytes + bytes + self.rate.bytes_in(now, RATE_PERIOD) < WINDOW_MIN_BYTES;
        if is_light && now.since(self.unqueued_at) > ROUND_TRIP_MEMORY {
            self.forget_round_trip();
        }

        let round_trip = now.since(sent_at);
        let shortest = self.shortest_round_trip.map_or(round_trip, |known| known.min(round_trip));
        self.shortest_round_trip = Some(shortest);

        let is_unqueued = round_trip <= shortest + self.queue_delay / 2;
        if is_unqueued {
            self.unqueued_at = now;
        }

        let min_bytes = self.min_bytes(now);
        let is_in_use = self.in_flight_bytes + bytes >= min_bytes / 4;
        if is_in_use && is_unqueued {
            self.burst_bytes = (min_bytes + bytes).min(WINDOW_MAX_BYTES);
            self.burst_ends_at = now + RATE_PERIOD;
        }

        self.rate.record(now, bytes);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MESSAGE_BYTES: usize = 100_000;

    /// Keeps a link busy for 20 s. Returns the share of its bandwidth that was used, and the last round trip.
    fn saturate(bytes_per_second: f64, latency: Duration) -> (f64, Duration) {
        let transmission = Duration::from_secs_f64(MESSAGE_BYTES as f64 / bytes_per_second);
        let mut window = SendWindow::new(Duration::from_millis(200));
        let mut in_flight = VecDeque::new();
        let mut now = Time::ZERO;
        let mut busy_until = now;
        let mut delivered_bytes = 0;

        loop {
            while window.room_bytes(now) > 0 {
                window.occupy(MESSAGE_BYTES);
                busy_until = busy_until.max(now) + transmission;
                in_flight.push_back((now, busy_until + latency));
            }

            let (sent_at, acknowledged_at) = in_flight.pop_front().unwrap();
            now = acknowledged_at;
            window.release(MESSAGE_BYTES);
            window.record_delivery(now, sent_at, MESSAGE_BYTES);
            delivered_bytes += MESSAGE_BYTES;

            if now.since(Time::ZERO).as_secs() >= 20 {
                return (delivered_bytes as f64 / (20.0 * bytes_per_second), now.since(sent_at));
            }
        }
    }

    #[test]
    fn a_window_uses_the_bandwidth_and_keeps_the_queue_short() {
        for (bytes_per_second, latency_ms) in [(2.5e6, 1), (12.5e6, 1), (12.5e6, 100), (125e6, 10)] {
            let (used, round_trip) = saturate(bytes_per_second, Duration::from_millis(latency_ms));

            assert!(used > 0.9, "{bytes_per_second} bytes/s, {latency_ms} ms: {used}");
            assert!(round_trip < Duration::from_millis(350 + 2 * latency_ms), "{bytes_per_second}: {round_trip:?}");
        }
    }

    #[test]
    fn a_burst_on_a_distant_idle_link_needs_few_round_trips() {
        let mut window = SendWindow::new(Duration::from_millis(100));
        let mut now = Time::ZERO;

        for _ in 0..7 {
            let sent_at = now;
            let bytes = window.room_bytes(now);
            now = now + Duration::from_millis(50);
            window.record_delivery(now, sent_at, bytes);
        }

        assert_eq!(window.room_bytes(now), WINDOW_MAX_BYTES);
    }

    #[test]
    fn an_idle_link_returns_to_the_minimum_window() {
        let mut window = SendWindow::new(Duration::from_millis(200));
        window.record_delivery(Time::ZERO, Time::ZERO, 1 << 30);

        assert_eq!(window.room_bytes(Time::ZERO), WINDOW_MAX_BYTES);
        assert_eq!(window.room_bytes(Time::ZERO + RATE_PERIOD), WINDOW_MIN_BYTES);
    }
}
