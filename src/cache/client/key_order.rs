//! Keeps the commands of a batch in order on each key.
//!
//! Commands that are in flight together can overtake each other: in a retry, in a handoff, or while one waits for a
//! database. A batch is therefore sent in *waves*. A command is in a later wave than the previous command on its key,
//! and a wave starts when the previous one has all its results. A read that repeats the previous command on its key is
//! not sent, and gets the same result.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::types::{ErrorCode, Executed};

/// When a command of a batch gets its result. Sorting by this gives a valid order of execution.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WavePosition {
    /// Waves count from 0.
    pub(super) wave: usize,
    /// The index of an identical read in the same wave, whose result this command copies.
    pub(super) copy_of: Option<usize>,
}

/// Places the commands of a batch, which are given in order. `R` describes a read, apart from its key.
pub(super) struct WavePlanner<'k, R> {
    /// For each key, the last command that is sent: its wave, its index and, if it is a read, its description.
    last_sent: BTreeMap<&'k [u8], (usize, usize, Option<R>)>,
}

impl<'k, R: PartialEq> WavePlanner<'k, R> {
    pub(super) fn new() -> Self {
        Self { last_sent: BTreeMap::new() }
    }

    /// Places a command in the earliest possible wave. `read` is `None` for a write.
    pub(super) fn place(&mut self, index: usize, key: &'k [u8], read: Option<R>) -> WavePosition {
        let wave = match self.last_sent.get(key) {
            Some((wave, original, last_read)) if read.is_some() && read == *last_read => {
                return WavePosition { wave: *wave, copy_of: Some(*original) };
            }
            Some((wave, ..)) => wave + 1,
            None => 0,
        };

        self.last_sent.insert(key, (wave, index, read));
        WavePosition { wave, copy_of: None }
    }
}

/// Whether a command that failed with this code keeps the later commands on its key from being executed.
#[cfg(feature = "http")]
pub(super) fn stops_key(code: &str) -> bool {
    code_of_later_commands(code).is_some()
}

fn code_of_later_commands(code: &str) -> Option<ErrorCode> {
    let code = ErrorCode::named(code).unwrap_or(ErrorCode::Internal);
    match code.executed() {
        Executed::No | Executed::Before => None,
        Executed::NotNow => Some(code),
        Executed::Perhaps => Some(ErrorCode::Unavailable),
    }
}

/// The keys whose remaining commands must not be sent, because an earlier command may still take effect, or failed
/// temporarily and would be out of order if the caller retried it.
#[derive(Default)]
pub(super) struct StoppedKeys(BTreeMap<Bytes, ErrorCode>);

impl StoppedKeys {
    /// Stops the key unless `error` is the final result of its command.
    pub(super) fn record(&mut self, key: &[u8], error: &CallError) {
        if let Some(code) = code_of_later_commands(error.code()) {
            self.0.insert(Bytes::copy_from_slice(key), code);
        }
    }

    /// The result of a command on this key, if the key is stopped.
    pub(super) fn error(&self, key: &[u8]) -> Option<CallError> {
        self.0.get(key).map(|code| ServiceError::not_executed(*code, "an earlier command on the key failed").into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_command_per_key_is_sent_in_a_wave_and_a_repeated_read_is_copied() {
        let get = Some("get");
        let exists = Some("exists");
        let write = None;

        let commands = [
            ("a", write, 0, None),
            ("b", get, 0, None),
            ("a", get, 1, None),
            ("a", get, 1, Some(2)),
            ("a", exists, 2, None),
            ("a", get, 3, None),
            ("a", write, 4, None),
            ("a", write, 5, None),
            ("b", get, 0, Some(1)),
            ("b", write, 1, None),
            ("b", get, 2, None),
        ];

        let mut planner = WavePlanner::new();
        for (index, (key, read, wave, copy_of)) in commands.into_iter().enumerate() {
            assert_eq!(planner.place(index, key.as_bytes(), read), WavePosition { wave, copy_of }, "command {index}");
        }
    }

    #[test]
    fn a_key_stops_after_an_unknown_outcome_or_a_temporary_failure() {
        for (code, expected) in [
            ("precondition_failed", None),
            ("answer_gone", None),
            ("overloaded", Some("overloaded")),
            ("unknown", Some("unavailable")),
        ] {
            let mut stopped = StoppedKeys::default();
            stopped.record(b"a", &ServiceError::new(code, "failed").into());
            assert_eq!(stopped.error(b"a").as_ref().map(CallError::code), expected);
            assert_eq!(stopped.error(b"b"), None);
        }
    }
}
