//! Decides whether a timer, send, job result or stream message may run, given that it may kill its node. Does no I/O.
//!
//! Nobody knows which turns were running at a first crash, and recording every start would cost a write. So only the
//! turns that are due at a takeover record their start. An owner that finds the start of an earlier one holds the turn
//! back. Start at `decide`.

use std::time::Duration;

use crate::state::data::due::DueKind;
use crate::state::data::turn_notes::TurnNote;
use crate::state::partition::held::BackgroundKind;
use crate::types::{Epoch, Time};

/// For each partition and kind of turn, so that a backlog does not pay for a write per turn. The oldest work starts
/// first, and that includes what the crash has interrupted.
const NOTED_TURNS_MAX: usize = 256;
/// The new owner gets the interrupted messages again, and any sends and results that it lacks, within this time.
const REDELIVERY_TIME: Duration = Duration::from_secs(30);
/// Work that has not been attempted for this long after its hold has been cancelled or skipped.
const NOTE_RETENTION: Duration = Duration::from_secs(600);

/// A turn that is about to be passed to the handler.
#[derive(Clone, Copy)]
pub(super) struct StartingTurn {
    pub(super) kind: BackgroundKind,
    /// For a message, the current time.
    pub(super) due_at: Time,
    pub(super) note: Option<TurnNote>,
}

#[derive(Clone, Copy)]
pub(super) struct Ownership {
    pub(super) epoch: Epoch,
    pub(super) taken_over_at: Option<Time>,
    /// Of the turn's kind.
    pub(super) noted_turns: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Run,
    /// Run once this note is committed.
    RecordStart(TurnNote),
    /// The turn was running at this many crashes, of which the last is new. Begin a hold.
    CountCrash(u32),
    /// The hold after this many crashes has not ended.
    Wait(u32),
}

pub(super) fn decide(turn: StartingTurn, owner: Ownership, now: Time) -> Decision {
    let record_start =
        |crashes| Decision::RecordStart(TurnNote { crashes, running_in: Some(owner.epoch), held_until: now });

    match turn.note {
        Some(note) if note.running_in.is_some_and(|epoch| epoch != owner.epoch) => {
            Decision::CountCrash(note.crashes.saturating_add(1))
        }
        Some(note) if now < note.held_until => Decision::Wait(note.crashes),
        Some(note) => record_start(note.crashes),
        None if was_due_at_takeover(turn, owner) && owner.noted_turns < NOTED_TURNS_MAX => record_start(0),
        None => Decision::Run,
    }
}

fn was_due_at_takeover(turn: StartingTurn, owner: Ownership) -> bool {
    let delay = match turn.kind {
        BackgroundKind::Due(DueKind::Timer) => Duration::ZERO,
        BackgroundKind::Due(DueKind::Send | DueKind::JobResult) | BackgroundKind::Message => REDELIVERY_TIME,
    };

    owner.taken_over_at.is_some_and(|time| turn.due_at <= time + delay)
}

pub(super) fn has_expired(note: TurnNote, now: Time) -> bool {
    now.since(note.held_until) > NOTE_RETENTION
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch::new(5);
    const TIMER: BackgroundKind = BackgroundKind::Due(DueKind::Timer);
    const SEND: BackgroundKind = BackgroundKind::Due(DueKind::Send);

    fn at(seconds: u64) -> Time {
        Time::ZERO + Duration::from_secs(seconds)
    }

    #[test]
    fn only_the_first_turns_that_were_due_at_a_takeover_record_their_start() {
        for (kind, due_at, taken_over_at, noted_turns, is_recorded) in [
            (TIMER, 100, Some(100), 0, true),
            (TIMER, 100, None, 0, false),
            (TIMER, 101, Some(100), 0, false),
            (TIMER, 100, Some(100), NOTED_TURNS_MAX, false),
            (SEND, 101, Some(100), 0, true),
            (BackgroundKind::Due(DueKind::JobResult), 101, Some(100), 0, true),
            (BackgroundKind::Message, 130, Some(100), 0, true),
            (BackgroundKind::Message, 131, Some(100), 0, false),
        ] {
            let turn = StartingTurn { kind, due_at: at(due_at), note: None };
            let owner = Ownership { epoch: EPOCH, taken_over_at: taken_over_at.map(at), noted_turns };

            let decision = decide(turn, owner, at(200));
            assert_eq!(decision != Decision::Run, is_recorded, "{} at {due_at}", kind.name());
        }
    }

    #[test]
    fn only_the_start_of_an_earlier_owner_counts_as_a_crash() {
        let note = |running_in, held_until| TurnNote { crashes: 2, running_in, held_until: at(held_until) };
        let owner = Ownership { epoch: EPOCH, taken_over_at: None, noted_turns: NOTED_TURNS_MAX };

        for (stored, expected) in [
            (note(Some(Epoch::new(4)), 100), Decision::CountCrash(3)),
            (note(Some(EPOCH), 100), Decision::RecordStart(note(Some(EPOCH), 200))),
            (note(None, 201), Decision::Wait(2)),
            (note(None, 200), Decision::RecordStart(note(Some(EPOCH), 200))),
        ] {
            let turn = StartingTurn { kind: TIMER, due_at: at(0), note: Some(stored) };

            assert_eq!(decide(turn, owner, at(200)), expected);
        }
    }
}
