//! Finds the stream message that crashes a worker.
//!
//! A crash fails all running messages, and most are innocent. A message that has seen two crashes therefore runs
//! without other messages, and after a third it is no longer sent.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::consumer::StreamMessage;
use crate::service::ServiceError;
use crate::sidecar::messages::{ALL_TURNS, FAILURES_TO_REJECT, FAILURES_TO_RUN_ALONE, SUSPECTS_MAX};
use crate::sidecar::worker::not_executed;
use crate::state::{HANDLER_CRASHED, TurnOutput};

/// After one crash, messages run in small groups, so that few have to run alone.
const SUSPECTS_AT_ONCE: u32 = 8;

pub(super) struct CrashSuspects {
    /// A message takes one turn, or all of them to run alone.
    turns: Semaphore,
    /// For each message by time and sequence.
    crashes: Mutex<BTreeMap<(u64, u64), usize>>,
}

impl CrashSuspects {
    pub(super) fn new() -> Self {
        Self { turns: Semaphore::new(ALL_TURNS as usize), crashes: Mutex::default() }
    }

    fn crashes(&self) -> MutexGuard<'_, BTreeMap<(u64, u64), usize>> {
        self.crashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the message's `turn`, after waiting for other messages and for `is_up` for up to `patience` each.
    pub(super) async fn run(
        &self,
        message: &StreamMessage,
        patience: Duration,
        is_up: impl Future<Output = bool>,
        turn: impl Future<Output = Result<TurnOutput, ServiceError>>,
    ) -> Result<TurnOutput, ServiceError> {
        let id = (message.timestamp_nanos, message.sequence);
        let seen = self.crashes().get(&id).copied().unwrap_or_default();

        if seen >= FAILURES_TO_REJECT {
            return Err(ServiceError::internal(format!(
                "the worker failed {seen} times during this message, so it is no longer sent"
            )));
        }

        let permits = self.turns.acquire_many(match seen {
            0 => 1,
            FAILURES_TO_RUN_ALONE.. => ALL_TURNS,
            _ => ALL_TURNS / SUSPECTS_AT_ONCE,
        });
        let _permits =
            timeout(patience, permits).await.map_err(|_| not_executed("another message is running alone"))?;

        // A worker that the previous message has crashed still accepts connections for a moment.
        if seen > 0 && timeout(patience, is_up).await == Ok(false) {
            return Err(not_executed("the worker is down"));
        }

        let result = turn.await;
        let mut crashes = self.crashes();

        match result {
            Err(error) if error.code == HANDLER_CRASHED => {
                if crashes.len() >= SUSPECTS_MAX {
                    crashes.pop_first();
                }

                crashes.insert(id, seen + 1);
                Err(not_executed(&error.message))
            }
            Err(error) if error.is_retryable() => Err(error),
            result => {
                crashes.remove(&id);
                result
            }
        }
    }
}
