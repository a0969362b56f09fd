//! Says why the relay takes in no further messages.

use std::time::Duration;

use crate::consumer::jetstream::consumers::describe_pause;
use crate::consumer::jetstream::responses::ConsumerInfo;
use crate::consumer::monitor::stall::StallTimer;
use crate::consumer::relay::shared::RelayContext;
use crate::consumer::scheduler::BUFFERED_WEIGHT_MAX;

/// A backlog keeps the relay at a limit all the time. That is a stall only if no message finishes for this long.
const STALL_MIN: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct IntakeCheck {
    stall: StallTimer,
}

impl IntakeCheck {
    /// `info` is the state of the relay's consumer, which has delivered this many `schedules`.
    pub(super) fn obstacle(&mut self, relay: &RelayContext, info: &ConsumerInfo, schedules: u64) -> Option<String> {
        let consumer = &relay.stream.consumer;
        let window = relay.window();

        let ack_limit = info.config.max_ack_pending.get().filter(|limit| info.num_ack_pending >= *limit);

        let is_at_limit = (!window.has_room() || ack_limit.is_some()) && !window.head().is_paused;
        let is_stalled = self.stall.observe(consumer.clock.now(), is_at_limit, window.finished) >= STALL_MIN;

        let held = window.held_count();
        let oldest = window.oldest_unfinished();
        let waiting = format!("to see why message {oldest} is unfinished, run: {}", consumer.command("status"));
        let raise = "raise the max_ack_pending limit of the stream, account or server, and restart this node";

        let cause = match ack_limit {
            _ if !is_stalled => describe_pause(info)?,
            Some(limit) if schedules > held as u64 && window.has_room() => format!(
                "{schedules} schedules count against the limit of {limit} unacknowledged messages; keep the schedules \
                 on subjects outside --filter, or {raise}"
            ),
            Some(limit) if window.has_room() => {
                format!("the stream allows only {limit} unacknowledged messages; {raise}, or, {waiting}")
            }
            _ => format!("{held} unfinished messages fill the relay's {} MiB; {waiting}", BUFFERED_WEIGHT_MAX >> 20),
        };

        Some(format!("all intake has stopped: {cause}"))
    }
}
