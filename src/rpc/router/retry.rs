//! The router's retry policy: how long each attempt waits for a response, and which error a failed call returns.
//!
//! A write is never reported as not executed while an earlier attempt may have been executed. Start at `RetryState`.

use std::time::Duration;

use crate::rpc::wire::{CallError, Resend};
use crate::service::ServiceError;
use crate::types::{DedupInfo, Epoch, ErrorCode, PartitionId, RequestId, Time, may_write};

/// How long the first attempt waits for a response before a retry. Doubles with each attempt.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum unanswered attempts to one owner over one connection. More would only add load to a slow owner.
const MAX_ATTEMPTS: u32 = 4;
/// How long to retry a rejection for too few replicas; an in-sync set under repair recovers quickly.
const REPLICA_WAIT: Duration = Duration::from_secs(2);

/// The owner epoch and connection that an attempt uses. A change of either resets the attempt count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct AttemptPath {
    pub(super) epoch: Epoch,
    /// The bus's connect count.
    pub(super) connects: u64,
}

/// The attempts of a call that a rejection holds for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RejectionScope {
    ThisAttempt,
    AllAttempts,
}

impl RejectionScope {
    pub(super) fn of(error: &ServiceError) -> Self {
        match ErrorCode::named(&error.code) {
            // A request ID that belongs to another request was just as invalid for the earlier attempts.
            Some(ErrorCode::RequestIdReused) => Self::AllAttempts,
            // Another caller holds the load permit. If an earlier attempt held it, the retry would have received it.
            Some(ErrorCode::Loading) => Self::AllAttempts,
            // The database's verdict on the one execution that the request ID allows.
            Some(ErrorCode::WriteRefused) => Self::AllAttempts,
            // The owner has recorded the rejection under the request ID.
            _ if error.facts.is_final => Self::AllAttempts,
            _ => Self::ThisAttempt,
        }
    }
}

/// The retry state of one call.
#[derive(Debug)]
pub(super) struct RetryState {
    id: Option<RequestId>,
    may_resend: bool,
    is_read: bool,
    may_write: bool,
    path: Option<AttemptPath>,
    attempts_on_path: u32,
    /// When the earliest attempt that may have been executed was sent.
    first_sent: Option<Time>,
    /// Number of attempts that may have been executed.
    unresolved_attempts: u32,
    /// Why the latest such attempt has no response.
    unresolved_reason: Option<String>,
    /// When the call was first rejected for too few replicas.
    too_few_replicas_since: Option<Time>,
}

impl RetryState {
    /// The state before the first attempt. The closure generates a request ID if one is needed.
    pub(super) fn new(resend: Resend, operation: &str, generate_id: impl FnOnce() -> RequestId) -> Self {
        let id = match resend {
            Resend::Once(id) => Some(id.unwrap_or_else(generate_id)),
            Resend::Never | Resend::Read => None,
        };

        Self {
            id,
            may_resend: resend != Resend::Never,
            is_read: resend == Resend::Read,
            may_write: may_write(resend == Resend::Read, operation),
            path: None,
            attempts_on_path: 0,
            first_sent: None,
            unresolved_attempts: 0,
            unresolved_reason: None,
            too_few_replicas_since: None,
        }
    }

    /// Whether an attempt without a response may be retried.
    pub(super) fn may_resend(&self) -> bool {
        self.may_resend
    }

    pub(super) fn is_read(&self) -> bool {
        self.is_read
    }

    /// Whether an earlier attempt may have been executed.
    pub(super) fn may_have_executed(&self) -> bool {
        self.unresolved_reason.is_some()
    }

    /// Records an attempt sent at `now`. Returns its deduplication data, if the call has a request ID.
    pub(super) fn record_attempt(&mut self, now: Time) -> Option<DedupInfo> {
        let is_retry = self.may_have_executed();
        let first_sent = match self.first_sent {
            Some(first) if is_retry => first,
            _ => *self.first_sent.insert(now),
        };

        self.id.map(|id| DedupInfo { id, first_sent, again: is_retry })
    }

    /// How long this attempt waits for a response before a retry. `None` means until the deadline.
    pub(super) fn response_timeout(&mut self, path: AttemptPath) -> Option<Duration> {
        if self.path.replace(path) != Some(path) {
            self.attempts_on_path = 0;
        }

        self.attempts_on_path += 1;
        (self.may_resend && self.attempts_on_path < MAX_ATTEMPTS)
            .then(|| FIRST_RESPONSE_TIMEOUT * 2u32.pow(self.attempts_on_path - 1))
    }

    /// The backoff after an "outcome unknown" response.
    pub(super) fn unknown_backoff(&self) -> Duration {
        FIRST_RESPONSE_TIMEOUT * 2u32.pow(self.attempts_on_path.clamp(1, MAX_ATTEMPTS - 1) - 1)
    }

    /// Records that the last attempt may have been executed.
    pub(super) fn record_unanswered(&mut self, reason: String) {
        self.unresolved_attempts += 1;
        self.unresolved_reason = Some(reason);
    }

    /// Records that one of the unresolved attempts was definitely not executed.
    pub(super) fn record_not_executed(&mut self) {
        self.unresolved_attempts = self.unresolved_attempts.saturating_sub(1);

        if self.unresolved_attempts == 0 {
            self.unresolved_reason = None;
        }
    }

    /// Whether the call's outcome is still uncertain despite this rejection, because an earlier attempt may have been
    /// executed.
    pub(super) fn is_inconclusive(&self, scope: RejectionScope) -> bool {
        self.may_have_executed() && self.may_write && scope == RejectionScope::ThisAttempt
    }

    /// How long an inconclusive rejection waits for the responses to earlier attempts, if less than the call's time.
    pub(super) fn earlier_response_timeout(error: &ServiceError) -> Option<Duration> {
        // The earlier attempt has completed, so its response is either about to arrive or lost.
        (error.code == ErrorCode::AnswerGone.as_str()).then_some(FIRST_RESPONSE_TIMEOUT)
    }

    /// Whether to retry a rejection for too few replicas: for up to `REPLICA_WAIT` or half of `timeout`, whichever is
    /// shorter.
    pub(super) fn waits_for_replicas(&mut self, now: Time, timeout: Duration) -> bool {
        let since = *self.too_few_replicas_since.get_or_insert(now);
        now.since(since) < REPLICA_WAIT.min(timeout / 2)
    }

    /// The final error for a rejection by the service. It is `Unknown` if an earlier attempt may have been executed, or
    /// may yet be. `AnswerGone` is passed on, because it says that an earlier attempt definitely was.
    pub(super) fn rejection_error(&self, partition: PartitionId, mut error: ServiceError) -> CallError {
        let scope = RejectionScope::of(&error);
        error.clear_attempt_marks();

        match &self.unresolved_reason {
            Some(earlier_reason) if self.is_inconclusive(scope) && error.code != ErrorCode::AnswerGone.as_str() => {
                let reason =
                    format!("{earlier_reason}, and a retry was rejected with {}: {}", error.code, error.cause());

                CallError::Unknown { partition, reason }
            }
            _ => CallError::Service(error),
        }
    }

    /// The final error when the call runs out of time. `last_reason` is a cause, without a verdict or advice.
    pub(super) fn timeout_error(&self, partition: PartitionId, waited: Duration, last_reason: String) -> CallError {
        match self.unresolved_reason.as_deref() {
            // A read has no effect, so it can be reported as not executed.
            Some(earlier_reason) if !self.may_write => {
                CallError::Unavailable { partition, waited, reason: earlier_reason.to_owned() }
            }
            Some(earlier_reason) if earlier_reason == last_reason => {
                CallError::Unknown { partition, reason: last_reason }
            }
            Some(earlier_reason) => CallError::Unknown {
                partition,
                reason: format!("{earlier_reason}, and the last retry failed: {last_reason}"),
            },
            None => CallError::Unavailable { partition, waited, reason: last_reason },
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::service::REQUEST_ID_REUSED;
    use crate::types::GET_AND_TOUCH;
    use crate::types::RandomSource;

    const PARTITION: PartitionId = PartitionId::new(0);

    fn retry_state(resend: Resend) -> RetryState {
        RetryState::new(resend, "get", || RequestId::generate(&RandomSource::seeded(1)))
    }

    fn at(millis: u64) -> Time {
        Time::ZERO + Duration::from_millis(millis)
    }

    #[test]
    fn one_owner_gets_at_most_four_attempts_with_doubling_waits() {
        let path = AttemptPath { epoch: Epoch::new(1), connects: 1 };
        let mut writes = retry_state(Resend::Once(None));
        let waits: Vec<_> = (0..5).map(|_| writes.response_timeout(path).map(|wait| wait.as_millis())).collect();
        assert_eq!(waits, [Some(250), Some(500), Some(1000), None, None]);

        let next = AttemptPath { epoch: Epoch::new(2), ..path };
        assert_eq!(writes.response_timeout(next), Some(FIRST_RESPONSE_TIMEOUT), "another owner");
        assert_eq!(
            writes.response_timeout(AttemptPath { connects: 2, ..next }),
            Some(FIRST_RESPONSE_TIMEOUT),
            "another connection"
        );
        assert_eq!(retry_state(Resend::Never).response_timeout(path), None);
        assert_eq!(retry_state(Resend::Read).response_timeout(path), Some(FIRST_RESPONSE_TIMEOUT));
    }

    #[test]
    fn the_request_id_is_stable_and_ages_from_the_first_attempt_that_may_have_executed() {
        let mut writes = retry_state(Resend::Once(None));
        let rejected = writes.record_attempt(at(10)).unwrap();
        assert!(!writes.may_have_executed());

        let first = writes.record_attempt(at(20)).unwrap();
        assert_eq!((first.id, first.first_sent), (rejected.id, at(20)));

        writes.record_unanswered("silence".to_owned());
        assert!(writes.may_have_executed() && !first.again);
        assert_eq!(writes.record_attempt(at(300)), Some(DedupInfo { again: true, ..first }));
        assert_eq!(retry_state(Resend::Read).record_attempt(at(1)), None);
    }

    #[test]
    fn a_possibly_executed_write_fails_as_unknown_whatever_the_last_error() {
        let rejection = || ServiceError::new("precondition_failed", "another version");
        let mut writes = retry_state(Resend::Once(None));
        assert_eq!(writes.rejection_error(PARTITION, rejection()).code(), "precondition_failed");
        assert_eq!(
            writes.timeout_error(PARTITION, FIRST_RESPONSE_TIMEOUT, "no owner".to_owned()).code(),
            "unavailable"
        );

        writes.record_unanswered("silence".to_owned());
        assert_eq!(writes.rejection_error(PARTITION, rejection()).code(), "unknown");
        assert_eq!(writes.timeout_error(PARTITION, FIRST_RESPONSE_TIMEOUT, "no owner".to_owned()).code(), "unknown");

        let reused = ServiceError::new(REQUEST_ID_REUSED, "another request");
        assert_eq!(writes.rejection_error(PARTITION, reused).code(), REQUEST_ID_REUSED);

        let refused = ServiceError::new(ErrorCode::WriteRefused, "check constraint");
        assert_eq!(writes.rejection_error(PARTITION, refused).code(), "write_refused");

        let response_gone = ServiceError::new(ErrorCode::AnswerGone, "not kept");
        assert_eq!(writes.rejection_error(PARTITION, response_gone).code(), "answer_gone");

        let mut reads = retry_state(Resend::Read);
        reads.record_unanswered("silence".to_owned());
        assert_eq!(reads.timeout_error(PARTITION, FIRST_RESPONSE_TIMEOUT, "no owner".to_owned()).code(), "unavailable");
        assert_eq!(reads.rejection_error(PARTITION, rejection()).code(), "precondition_failed");
    }

    #[test]
    fn an_unanswered_get_and_touch_has_an_unknown_outcome() {
        let mut touches = RetryState::new(Resend::Read, GET_AND_TOUCH, || unreachable!());
        touches.record_unanswered("silence".to_owned());

        assert_eq!(touches.timeout_error(PARTITION, FIRST_RESPONSE_TIMEOUT, "no owner".to_owned()).code(), "unknown");
    }

    #[test]
    fn the_message_of_a_retried_call_has_one_verdict() {
        let mut writes = retry_state(Resend::Once(None));
        writes.record_unanswered("owner a did not respond".to_owned());

        for error in [
            ServiceError::new("precondition_failed", "the key exists"),
            ServiceError::not_executed("precondition_failed", "the key exists"),
            ServiceError::not_executed("precondition_failed", "the key exists; read it first"),
        ] {
            assert_eq!(
                writes.rejection_error(PARTITION, error).to_string(),
                "outcome unknown: owner a did not respond, and a retry was rejected with precondition_failed: the key \
                 exists (partition 0); the request may have been executed, so check its effect before retrying"
            );
        }

        let too_old = ServiceError::outcome_unknown("the first attempt is too old; read the key");
        writes.record_unanswered(too_old.cause().to_owned());
        assert_eq!(
            writes
                .timeout_error(PARTITION, FIRST_RESPONSE_TIMEOUT, "the request deadline had passed".to_owned())
                .to_string(),
            "outcome unknown: the first attempt is too old, and the last retry failed: the request deadline had \
             passed (partition 0); the request may have been executed, so check its effect before retrying"
        );
    }

    #[test]
    fn only_the_owners_mark_makes_a_rejection_final_and_the_caller_never_sees_it() {
        let mut writes = retry_state(Resend::Once(None));
        writes.record_unanswered("silence".to_owned());

        let mut marked = ServiceError::new("precondition_failed", "the key exists");
        marked.mark_final();

        let imitation = ServiceError::new("precondition_failed", &marked.message);
        assert_eq!(writes.rejection_error(PARTITION, imitation).code(), "unknown");

        let passed_on = ServiceError::from(writes.rejection_error(PARTITION, marked));
        assert_eq!(passed_on, ServiceError::new("precondition_failed", "the key exists"));
        assert_eq!(RejectionScope::of(&passed_on), RejectionScope::ThisAttempt);
    }

    #[test]
    fn a_rejection_is_final_once_no_earlier_attempt_can_have_executed() {
        let rejection = || ServiceError::new("precondition_failed", "another version");
        let mut writes = retry_state(Resend::Once(None));
        let first = writes.record_attempt(at(10)).unwrap();

        for _ in 0..2 {
            writes.record_unanswered("silence".to_owned());
        }

        writes.record_not_executed();
        assert!(writes.may_have_executed() && writes.is_inconclusive(RejectionScope::ThisAttempt));

        writes.record_not_executed();
        assert!(!writes.may_have_executed() && !writes.is_inconclusive(RejectionScope::ThisAttempt));
        assert_eq!(writes.rejection_error(PARTITION, rejection()).code(), "precondition_failed");
        assert_eq!(
            writes.timeout_error(PARTITION, FIRST_RESPONSE_TIMEOUT, "no owner".to_owned()).code(),
            "unavailable"
        );
        assert_eq!(writes.record_attempt(at(900)), Some(DedupInfo { first_sent: at(900), ..first }));
    }

    #[test]
    fn too_few_replicas_is_retried_for_at_most_half_the_timeout_or_two_seconds() {
        let mut writes = retry_state(Resend::Once(None));
        assert!(writes.waits_for_replicas(at(100), Duration::from_secs(3)));
        assert!(writes.waits_for_replicas(at(1599), Duration::from_secs(3)));
        assert!(!writes.waits_for_replicas(at(1600), Duration::from_secs(3)));
        assert!(!writes.waits_for_replicas(at(2100), Duration::from_secs(30)));
    }
}
