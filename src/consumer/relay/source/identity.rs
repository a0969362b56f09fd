//! Notices a recreated stream without waiting for a reused sequence, which may be removed before the relay reads it.

use crate::consumer::context::ConsumerContext;
use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::relay::shared::RelayContext;

/// A new creation time alone proves nothing, because some servers change it at a restart.
pub(super) fn check_identity(relay: &RelayContext, stream: &StreamInfo, has_lost_consumer: bool) {
    let StreamInfo { state, created, .. } = stream;
    let mut window = relay.window();
    let through = window.head().through;
    let newest_nanos = window.head().newest_nanos;

    if window.head().created == created.text() {
        return;
    }

    let first_nanos = (state.messages > 0).then(|| state.first_ts.nanos());
    let is_first_replaced = window.head().is_replaced(state.first_seq, state.first_ts.nanos());
    let is_last_replaced = window.head().is_replaced(state.last_seq, state.last_ts.nanos());

    if first_nanos.is_some() && (is_first_replaced || is_last_replaced) {
        // Such a stream would delete the messages that the ring takes for finished, so all of them run.
        if !stream.keeps_acked_messages() {
            window.on_replaced(state.first_seq, u64::MAX);
        }

        window.suspect_replacement(format!(
            "an earlier stream was restored; its messages among the sequences 1 to {through} may not have been \
             handled, and later ones can run again"
        ));
    }

    if !has_lost_consumer {
        return window.set_created(created.text());
    }

    // A stream that was restored has messages from before its creation.
    let new_since_nanos = created.nanos().max(newest_nanos + 1);

    // A mirror keeps the timestamps of its origin, so they do not show which messages are new.
    if stream.is_mirror() && stream.removed_through() >= through {
        window.on_replaced(1, u64::MAX);
    } else if stream.is_mirror() {
        window.suspect_replacement(describe_new_mirror(&relay.stream.consumer, stream, through));
    } else if state.last_seq == 0 && through > 0 {
        // An operator can still restore the old stream, for which the positions must stay as they are.
        return;
    } else if first_nanos.is_none_or(|nanos| nanos >= new_since_nanos) {
        window.on_replaced(1, new_since_nanos);
    }

    window.set_created(created.text());
}

fn describe_new_mirror(consumer: &ConsumerContext, stream: &StreamInfo, through: u64) -> String {
    let can_replay = consumer.positions.is_none() && stream.keeps_acked_messages();
    let replay = format!("; to handle them, run: {}", consumer.command("replay --from oldest"));

    format!(
        "the mirror was recreated; if its origin was recreated or rolled back before, the new messages among the \
         sequences 1 to {through} may not have been handled{}",
        if can_replay { &replay } else { "" }
    )
}
