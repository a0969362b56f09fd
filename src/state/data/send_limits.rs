//! Decides whether a turn may add its sends. Does no I/O. Start at `SendRoom::admit`.
//!
//! Waiting sends have an *account* on each node, and a *reserve* of the same size. A key's *backlog* is the sends that
//! wait for it. The key is *full* while that exceeds the account's free room. One key can thus take half of the
//! account, and many keys get less each. Only the turns that send to a full key are held up.
//!
//! The reserve has two uses. The turns of sends draw on it, because they are what makes room. It also keeps *short*
//! backlogs moving when long ones have used up the account.

use std::sync::Arc;

use crate::types::guard::{self, Guard};

pub(in crate::state) const SENDS_PER_TURN_MAX: usize = 2048;

/// A backlog is short up to this fraction (1/n) of the account.
const SHORT_BACKLOG_DIVISOR: u64 = 1024;
const SHORT_BACKLOG_MIN_BYTES: u64 = 4096;
/// A turn that has waited may exceed its target's limit by this fraction (1/n), so that new turns cannot starve it.
const RESUMED_SLACK_DIVISOR: u64 = 8;

/// The sends that a turn wants to add.
#[derive(Debug, Clone)]
pub(in crate::state) struct SendDemand {
    /// Of all its targets, the one with the longest backlog.
    pub(in crate::state) target: Arc<str>,
    pub(in crate::state) added_bytes: u64,
    /// The size of the send that has caused the turn, if one has.
    pub(in crate::state) finished_bytes: Option<u64>,
    /// Whether the turn has been held up before.
    pub(in crate::state) has_waited: bool,
}

impl SendDemand {
    pub(in crate::state) fn growth_bytes(&self) -> u64 {
        self.added_bytes.saturating_sub(self.finished_bytes.unwrap_or(0))
    }
}

/// Why a turn is held up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) enum Shortage {
    FullTarget,
    NoRoom,
}

impl Shortage {
    pub(in crate::state) fn describe(self, target: &str) -> String {
        match self {
            Self::FullTarget => format!("key '{target:.128}' is full, because too many sends wait for it"),
            Self::NoRoom => {
                format!("so many sends wait in the ring that there is no room for more to key '{target:.128}'")
            }
        }
    }
}

/// The account of the node that has the least room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::state) struct SendRoom {
    pub(in crate::state) account_bytes: u64,
    /// Includes the use of the reserve.
    pub(in crate::state) used_bytes: u64,
    /// The sum of all backlogs in the ring, each counted up to the length of a short one.
    pub(in crate::state) short_bytes: u64,
}

/// The length up to which a backlog is short.
pub(in crate::state) fn short_backlog_bytes(account_bytes: u64) -> u64 {
    (account_bytes / SHORT_BACKLOG_DIVISOR).max(SHORT_BACKLOG_MIN_BYTES)
}

impl SendRoom {
    fn free_bytes(self) -> u64 {
        self.account_bytes.saturating_sub(self.used_bytes)
    }

    /// The end of the reserve.
    pub(in crate::state) fn bound_bytes(self) -> u64 {
        self.account_bytes * 2
    }

    /// The backlog that any key may have, whatever the free room. Together they may take a quarter of the reserve.
    fn assured_bytes(self) -> u64 {
        let has_room = self.short_bytes < self.account_bytes / 4 && guard::holds(Guard::ShortBacklogsMove);

        if has_room { short_backlog_bytes(self.account_bytes) } else { 0 }
    }

    /// A key with a longer backlog is full.
    pub(in crate::state) fn backlog_max_bytes(self) -> u64 {
        self.free_bytes().max(self.assured_bytes())
    }

    /// Takes the backlogs of the turn's own key and of its target.
    pub(in crate::state) fn admit(
        self,
        demand: &SendDemand,
        own_bytes: u64,
        target_bytes: u64,
    ) -> Result<(), Shortage> {
        let slack_bytes = if demand.has_waited { self.backlog_max_bytes() / RESUMED_SLACK_DIVISOR } else { 0 };
        let is_full = target_bytes > self.backlog_max_bytes() + slack_bytes && guard::holds(Guard::FullKeyHoldsUp);
        let is_long = target_bytes > short_backlog_bytes(self.account_bytes);

        // In a cycle of full keys, the one with the longest backlog can thus always run.
        let is_send = demand.finished_bytes.is_some();
        let may_pass = is_send && own_bytes >= target_bytes && guard::holds(Guard::RoomForReplies);

        if is_full && !may_pass {
            return Err(if is_long || self.free_bytes() > 0 { Shortage::FullTarget } else { Shortage::NoRoom });
        }

        let has_room = match is_send {
            true => demand.growth_bytes() == 0 || self.used_bytes < self.growth_bound_bytes(is_long),
            false => self.free_bytes() > 0 || self.is_within_reserve(demand.added_bytes, target_bytes),
        };

        if has_room { Ok(()) } else { Err(Shortage::NoRoom) }
    }

    /// Whether a call, timer or message may send although the account is used up: to a backlog that stays short, or
    /// to an empty one while a quarter of the reserve is free.
    fn is_within_reserve(self, added_bytes: u64, target_bytes: u64) -> bool {
        if target_bytes + added_bytes <= self.assured_bytes() {
            return self.used_bytes < self.bound_bytes();
        }

        target_bytes == 0 && self.assured_bytes() > 0 && self.used_bytes < self.bound_bytes() - self.account_bytes / 4
    }

    /// Where the turns of sends stop multiplying. Long backlogs get only half of the reserve, so that an endless loop
    /// leaves the rest to other keys.
    fn growth_bound_bytes(self, is_long: bool) -> u64 {
        match is_long {
            _ if !guard::holds(Guard::FullInboxRuns) => self.account_bytes,
            true => self.account_bytes + self.account_bytes / 2,
            false => self.bound_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Shortage::{FullTarget, NoRoom};
    use super::*;

    const MIB: u64 = 1 << 20;

    fn room(used_mib: u64, short_mib: u64) -> SendRoom {
        SendRoom { account_bytes: 128 * MIB, used_bytes: used_mib * MIB, short_bytes: short_mib * MIB }
    }

    fn demand(added_bytes: u64, finished_bytes: Option<u64>) -> SendDemand {
        SendDemand { target: "key".into(), added_bytes, finished_bytes, has_waited: false }
    }

    #[test]
    fn a_key_is_full_beyond_the_free_room_and_a_turn_that_has_waited_goes_first() {
        let call = demand(1000, None);
        let resumed = SendDemand { has_waited: true, ..call.clone() };

        assert_eq!(room(64, 0).admit(&call, 0, 64 * MIB), Ok(()));
        assert_eq!(room(65, 0).admit(&call, 100 * MIB, 65 * MIB), Err(FullTarget));
        assert_eq!(room(65, 0).admit(&resumed, 0, 65 * MIB), Ok(()));
        assert_eq!(room(68, 0).admit(&resumed, 0, 68 * MIB), Err(FullTarget));
        assert_eq!(room(127, 100).admit(&demand(700_000, None), 0, 0), Ok(()));
    }

    #[test]
    fn beyond_the_account_a_call_can_only_add_to_a_short_or_empty_backlog() {
        assert_eq!([223, 224].map(|used| room(used, 1).admit(&demand(700_000, None), 0, 0)), [Ok(()), Err(NoRoom)]);
        assert_eq!(room(130, 1).admit(&demand(700_000, None), 0, 1000), Err(NoRoom));
        assert_eq!(room(192, 31).admit(&demand(1000, None), 0, 100_000), Ok(()));
        assert_eq!(room(192, 32).admit(&demand(1000, None), 0, 0), Err(NoRoom));
        assert_eq!(room(256, 0).admit(&demand(1000, None), 0, 0), Err(NoRoom));
    }

    #[test]
    fn a_send_passes_to_a_key_with_no_more_waiting_and_multiplies_only_within_the_reserve() {
        let [forward, fan_out] = [1000, 2000].map(|added_bytes| demand(added_bytes, Some(1000)));

        assert_eq!(room(300, 0).admit(&forward, 2 * MIB, 2 * MIB), Ok(()));
        assert_eq!(room(300, 0).admit(&forward, MIB, 2 * MIB), Err(FullTarget));
        assert_eq!([191, 192].map(|used| room(used, 0).admit(&fan_out, MIB, MIB)), [Ok(()), Err(NoRoom)]);
        assert_eq!([255, 256].map(|used| room(used, 0).admit(&fan_out, MIB, 0)), [Ok(()), Err(NoRoom)]);
    }
}
