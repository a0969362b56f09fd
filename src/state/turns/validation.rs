//! Checks the effects that a handler or an import asks for, as far as they do not depend on a partition. Does no I/O.

use std::sync::Arc;

use super::subjects::PublishRules;
use crate::service::ServiceError;
use crate::state::api::handler::{RawHandler, TurnEvent};
use crate::state::api::turn::{RequestedSend, TurnEffects, Update};
use crate::state::data::change::{check_job_count, check_timer_count};
use crate::state::data::job::JobSpec;
use crate::state::data::send_limits::SENDS_PER_TURN_MAX;
use crate::state::data::timers::{TIMER_DELAY_MAX, check_timer_name};
use crate::types::ErrorCode;

const KEY_MAX_BYTES: usize = 1024;

pub(in crate::state) fn parse_key(key: &[u8]) -> Result<Arc<str>, ServiceError> {
    let invalid = || ServiceError::bad_request(format!("a key must be UTF-8 text of 1 to {KEY_MAX_BYTES} bytes"));

    if !(1..=KEY_MAX_BYTES).contains(&key.len()) {
        return Err(invalid());
    }

    str::from_utf8(key).map(Arc::from).map_err(|_| invalid())
}

/// Fails unless the handler has the operation of a call or send.
pub(super) fn check_event(event: &TurnEvent, handler: &dyn RawHandler) -> Result<(), ServiceError> {
    match event {
        TurnEvent::Call(request, _) => handler.check_operation(&request.operation),
        TurnEvent::Send(send, _) => check_send_operation(&send.operation, handler).map_err(ServiceError::internal),
        TurnEvent::Timer(_) | TurnEvent::Message(_) | TurnEvent::JobResult(_) => Ok(()),
    }
}

pub(super) fn check_effects(
    effects: &TurnEffects,
    handler: &dyn RawHandler,
    publish_rules: &PublishRules,
) -> Result<(), ServiceError> {
    let invalid = |reason: String| ServiceError::nothing_changed(ErrorCode::Internal, reason);

    let sends = effects.sends.len();
    if sends > SENDS_PER_TURN_MAX {
        let message = format!("the turn has {sends} sends, over the limit of {SENDS_PER_TURN_MAX}");
        return Err(ServiceError::nothing_changed(ErrorCode::TooLarge, message));
    }

    check_timer_count(new_timer_names(effects).count())?;
    new_timer_names(effects).try_for_each(check_timer_name).map_err(invalid)?;

    if effects.timers.iter().any(|timer| timer.delay > Some(TIMER_DELAY_MAX)) {
        return Err(invalid("the timer is more than ten years from now".to_owned()));
    }

    check_job_count(effects.jobs.len())?;
    effects.jobs.iter().try_for_each(|(name, job)| check_job(name, job, handler)).map_err(invalid)?;

    effects.sends.iter().try_for_each(|send| check_send(send, handler)).map_err(invalid)?;
    effects.messages.iter().try_for_each(|message| publish_rules.check(message)).map_err(invalid)
}

fn check_job(name: &str, job: &JobSpec, handler: &dyn RawHandler) -> Result<(), String> {
    job.check(name)?;

    let limits = handler.job_limits();

    match limits.get(&job.operation) {
        Some(_) => Ok(()),
        None => Err(format!("cannot start the job '{name:.64}': {}", limits.describe_missing(&job.operation))),
    }
}

fn check_send(RequestedSend { key, operation, .. }: &RequestedSend, handler: &dyn RawHandler) -> Result<(), String> {
    if !(1..=KEY_MAX_BYTES).contains(&key.len()) {
        return Err(format!("cannot send to key '{key:.64}': a key must have 1 to {KEY_MAX_BYTES} bytes"));
    }

    check_send_operation(operation, handler).map_err(|reason| format!("cannot send to key '{key:.64}': {reason}"))
}

fn check_send_operation(operation: &str, handler: &dyn RawHandler) -> Result<(), String> {
    if handler.is_internal(operation) {
        return Ok(());
    }

    if handler.is_read(operation) {
        return Err(format!("'{operation}' is a read, and the reply to a send is discarded"));
    }

    let unlisted = |_| format!(r#"the worker does not list '{operation:.64}' under "internal" or "operations""#);
    handler.check_operation(operation).map_err(unlisted)
}

/// The names of the timers that the effects set.
pub(super) fn new_timer_names(effects: &TurnEffects) -> impl Iterator<Item = &str> {
    effects.timers.iter().filter(|timer| timer.delay.is_some()).filter_map(|timer| timer.name.as_deref())
}

/// Whether the effects would change a key that has this state.
pub(super) fn has_effect(effects: &TurnEffects, state: Option<&str>) -> bool {
    let changes_state = match &effects.state {
        Update::Keep => false,
        Update::Set(new_state) => Some(&**new_state) != state,
        Update::Clear => state.is_some(),
    };

    let changes_timers = effects.cancels_named_timers || !effects.timers.is_empty();
    let changes_jobs = effects.cancels_any_job() || !effects.jobs.is_empty();

    changes_state || changes_timers || changes_jobs || !effects.messages.is_empty() || !effects.sends.is_empty()
}
