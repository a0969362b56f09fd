//! Adapts the size of one key's groups. Does no I/O.
//!
//! A group that is too large for the handler's time or for the limits of a turn is repeated one message at a time. The
//! limit therefore starts low, so that many keys with a backlog do not overload the handler, and a failure halves it.

use crate::types::WindowRange;

const FIRST_LIMIT: usize = 32;
/// The limit rises only after a full group, so it must always allow one.
const RANGE: WindowRange = WindowRange::at_least(2);
/// After a failure, a success raises the limit only by this fraction. Faster growth would soon fail again.
const GROWTH_DIVISOR: usize = 8;

#[derive(Debug, Clone, Copy)]
pub(super) struct GroupLimit {
    messages: usize,
    has_failed: bool,
}

impl Default for GroupLimit {
    fn default() -> Self {
        Self { messages: FIRST_LIMIT, has_failed: false }
    }
}

impl GroupLimit {
    pub(super) fn messages(self) -> usize {
        self.messages
    }

    /// A group of this many messages has failed.
    pub(super) fn on_congestion(&mut self, messages: usize) {
        self.messages = RANGE.split(messages);
        self.has_failed = true;
    }

    /// A group of this many messages has succeeded promptly.
    pub(super) fn on_success(&mut self, messages: usize) {
        if messages < self.messages {
            return;
        }

        if self.has_failed {
            self.messages += self.messages.div_ceil(GROWTH_DIVISOR);
        } else {
            self.messages = RANGE.double(self.messages);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_groups_double_the_limit_until_a_failure_halves_it_and_then_raise_it_slowly() {
        let mut limit = GroupLimit::default();

        limit.on_success(32);
        limit.on_success(63);
        assert_eq!(limit.messages(), 64);

        limit.on_congestion(64);
        assert_eq!(limit.messages(), 32);

        limit.on_success(32);
        assert_eq!(limit.messages(), 36);

        limit.on_congestion(2);
        limit.on_success(2);
        assert_eq!(limit.messages(), 3);
    }
}
