//! Stores the crash notes of turns, as the `crash_rule` decides. Start at `admit`.
//!
//! A turn that is held back fails without running. Its usual retries, alerts and repairs therefore apply.

use std::time::Duration;

use super::crash_rule::{self, Decision, Ownership, StartingTurn};
use super::store::StateStore;
use crate::service::{Grant, ServiceError};
use crate::state::api::handler::{TurnError, TurnOutput};
use crate::state::data::rows::Row;
use crate::state::data::turn_notes::{NotedTurn, TurnNote};
use crate::state::jobs::retry::delay_ms_after_node_crash;
use crate::state::partition::durability::{CommitRule, wait_until_logged};
use crate::state::partition::held::{BackgroundKind, HeldPartition};
use crate::types::{ErrorCode, RandomSource, Time, Version};

/// Returns the version that must be committed before the turn runs, if it has a note.
///
/// # Errors
/// The turn is held back, or ownership has ended.
pub(super) fn admit(
    store: &StateStore,
    grant: &Grant,
    kind: BackgroundKind,
    turn: &NotedTurn,
    rng: &RandomSource,
) -> Result<Option<Version>, ServiceError> {
    let now = store.clock.now();
    let mut held = store.owned(grant)?;

    let crashes = match decide(&held, grant, kind, turn, now) {
        Decision::Run => return Ok(None),
        Decision::RecordStart(note) => {
            let is_new = !held.data.turn_notes.contains_key(turn);
            held.noted_turns[kind.index()] += usize::from(is_new);

            return store.commit_rows_to(held, grant, vec![Row::turn_note(turn, Some(note), now)]).map(Some);
        }
        Decision::CountCrash(crashes) => {
            let hold = Duration::from_millis(delay_ms_after_node_crash(crashes, rng));
            let note = TurnNote { crashes, running_in: None, held_until: now + hold };
            store.commit_rows_to(held, grant, vec![Row::turn_note(turn, Some(note), now)])?;

            let work = kind.name();
            tracing::warn!(key = ?turn.key, ?hold, "holding back a {work} that was running when its node failed");

            crashes
        }
        Decision::Wait(crashes) => crashes,
    };

    let failures = crashes.saturating_add(1);
    let cause = format!("it is held back, because its node failed {failures} times while it was due or running");

    Err(ServiceError::not_executed(ErrorCode::Unavailable, cause))
}

fn decide(held: &HeldPartition, grant: &Grant, kind: BackgroundKind, turn: &NotedTurn, now: Time) -> Decision {
    let due_at = match kind {
        BackgroundKind::Due(kind) => held.data.due_index(kind).due_at(&turn.key).unwrap_or(now),
        BackgroundKind::Message => now,
    };

    let starting = StartingTurn { kind, due_at, note: held.data.turn_notes.get(turn).copied() };
    let noted_turns = held.noted_turns[kind.index()];
    let owner = Ownership { epoch: grant.epoch(), taken_over_at: held.taken_over_at, noted_turns };

    crash_rule::decide(starting, owner, now)
}

/// Waits until the next owner would find the start that `admit` has recorded.
pub(super) async fn await_start(
    grant: &Grant,
    rule: CommitRule,
    version: Version,
    limit: Duration,
) -> Result<(), ServiceError> {
    let cause = match tokio::time::timeout(limit, wait_until_logged(grant, rule, version)).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.cause().to_owned(),
        Err(_) => format!("the replicas did not confirm it within {limit:?}"),
    };

    Err(ServiceError::safe_to_retry(&format!("cannot record the start of the turn: {cause}")))
}

/// Whether the handler has survived the turn. A container that is out of memory can lose its worker, or stall it, a
/// moment before this node dies.
pub(super) fn has_responded(result: &Result<TurnOutput, TurnError>) -> bool {
    match result {
        Ok(_) | Err(TurnError::Invalid(_)) => true,
        Err(TurnError::Failed(error)) => !error.is_retryable(),
        Err(TurnError::Interrupted(_) | TurnError::Withheld(_) | TurnError::NotStarted(_)) => false,
    }
}

/// Does nothing if ownership has ended.
pub(super) fn erase(store: &StateStore, grant: &Grant, turn: &NotedTurn) {
    let _ = store.commit_rows(grant, vec![Row::turn_note(turn, None, store.clock.now())]);
}

/// Records that the turns of a partition that is being handed off have not crashed this node.
pub(in crate::state) fn record_handoff(store: &StateStore, grant: &Grant) {
    store.revise_turn_notes(grant, |_, note| {
        Some(TurnNote { running_in: note.running_in.filter(|epoch| *epoch != grant.epoch()), ..note })
    });
}

/// Lets the key's turns run again, because an operator has repaired it.
pub(in crate::state) fn end_holds(store: &StateStore, grant: &Grant, key: &str) {
    let now = store.clock.now();

    store.revise_turn_notes(grant, |turn, note| {
        Some(if *turn.key == *key { TurnNote { held_until: note.held_until.min(now), ..note } } else { note })
    });
}
