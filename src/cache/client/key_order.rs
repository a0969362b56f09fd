//! Keeps the commands of a batch in order on each key.
//!
//! Commands that are in flight together can overtake each other: in a retry, in a handoff, or while one waits for a
//! database. A batch is therefore sent in *waves*. A command is in a later wave than the previous command on its key,
//! unless both only read, and a wave starts when the previous one has all its results.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::rpc::CallError;
use crate::service::ServiceError;
use crate::types::{ErrorCode, Executed};

/// Assigns each command, given as its key and whether it only reads, to the earliest possible wave. Waves count from 0.
pub(super) fn assign_waves<'k>(commands: impl Iterator<Item = (&'k [u8], bool)>) -> Vec<usize> {
    let mut previous = BTreeMap::<&[u8], (usize, bool)>::new();
    let assign = |(key, is_read)| {
        let wave = previous.get(key).map_or(0, |&(wave, was_read)| wave + usize::from(!(is_read && was_read)));
        previous.insert(key, (wave, is_read));
        wave
    };
    commands.map(assign).collect()
}

/// The keys whose remaining commands must not be sent, because an earlier command may still take effect, or failed
/// temporarily and would be out of order if the caller retried it.
#[derive(Default)]
pub(super) struct StoppedKeys(BTreeMap<Bytes, ErrorCode>);

impl StoppedKeys {
    /// Stops the key unless `error` is the final result of its command.
    pub(super) fn record(&mut self, key: &Bytes, error: &CallError) {
        let code = ErrorCode::named(error.code()).unwrap_or(ErrorCode::Internal);
        let code_of_later_commands = match code.executed() {
            Executed::No | Executed::Before => return,
            Executed::NotNow => code,
            Executed::Perhaps => ErrorCode::Unavailable,
        };
        self.0.insert(key.clone(), code_of_later_commands);
    }

    /// The result of a command on this key, if the key is stopped.
    pub(super) fn error(&self, key: &[u8]) -> Option<CallError> {
        self.0
            .get(key)
            .map(|code| ServiceError::new(*code, "not executed: an earlier command on the key failed").into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_of_one_key_share_a_wave() {
        let (read, write) = (true, false);
        let commands = [
            ("a", write),
            ("b", read),
            ("a", read),
            ("a", read),
            ("a", write),
            ("a", write),
            ("b", write),
            ("c", write),
        ];
        let waves = assign_waves(commands.into_iter().map(|(key, is_read)| (key.as_bytes(), is_read)));
        assert_eq!(waves, [0, 0, 1, 1, 2, 3, 1, 0]);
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
            stopped.record(&"a".into(), &ServiceError::new(code, "failed").into());
            assert_eq!(stopped.error(b"a").as_ref().map(CallError::code), expected);
            assert_eq!(stopped.error(b"b"), None);
        }
    }
}
