//! At most one effective owner per partition.

use std::time::Duration;

use nats_ring::types::{FencingToken, PartitionId};

use super::{Held, ensure};
use crate::history::Term;

const ONE_OWNER: &str = "at most one effective owner per partition";

/// Per partition, the highest token used for an execution.
pub(crate) struct Owners {
    highest: Vec<Option<FencingToken>>,
    /// Per partition, whether its metadata was lost. Its terms restart if no live node knew them.
    forgotten: Vec<bool>,
    /// Per partition, the last token of a ring that a separate, new ring has displaced.
    displaced: Vec<Option<FencingToken>>,
    /// How long former owners may act after a rollback, until all their gates have closed.
    grace: Duration,
    excused_until: Duration,
    /// The store was recreated empty, so it accepts no heartbeat for an earlier lease.
    made_anew: bool,
    /// Executions under an old token that the grace period excused.
    pub(crate) excused: u32,
    pub(crate) changes: u32,
}

impl Owners {
    pub(crate) fn new(partitions: u16, grace: Duration) -> Self {
        let count = usize::from(partitions);

        Self {
            highest: vec![None; count],
            forgotten: vec![false; count],
            displaced: vec![None; count],
            grace,
            excused_until: Duration::ZERO,
            made_anew: false,
            excused: 0,
            changes: 0,
        }
    }

    /// Handles metadata loss. Single ownership is best effort until every earlier gate has closed.
    pub(crate) fn store_went_back(&mut self, made_anew: bool, at: Duration) {
        self.made_anew = made_anew;
        self.excused_until = at + self.grace;
        self.forgotten.fill(true);
    }

    /// The remaining grace period, during which ownership changes are not counted.
    pub(crate) fn excused_for(&self, now: Duration) -> Duration {
        self.excused_until.saturating_sub(now)
    }

    /// Whether a node has already executed under a later token. Tokens of different rings are unordered: a ring started
    /// in a recreated bucket, by a node that never saw the old ring, does not wait for it.
    pub(crate) fn is_replaced(&self, partition: PartitionId, token: &FencingToken) -> bool {
        let highest = self.highest.get(partition.index()).and_then(Option::as_ref);
        highest.is_some_and(|highest| highest.ring == token.ring && highest != token && !highest.admits(token))
    }

    /// Nothing is executed under a token after a higher one was executed under, nor under the same term by another
    /// incarnation.
    pub(crate) fn executed(&mut self, partition: PartitionId, token: &FencingToken, at: Duration) -> Held {
        let Some(highest) = self.highest.get_mut(partition.index()) else { return Ok(()) };
        let Some(before) = highest else {
            *highest = Some(token.clone());
            return Ok(());
        };
        if before == token {
            return Ok(());
        }
        // A ring that continues in a recreated bucket waits until no former owner can act, so the grace period does not
        // apply.
        let outlived = self.made_anew && before.ring == token.ring && token.generation < before.generation;
        let excused = at < self.excused_until && !outlived;
        // Terms may restart only once. No former owner may execute after that.
        let forgotten = !excused && std::mem::take(&mut self.forgotten[partition.index()]);

        // When two rings meet, the old one can take the bucket back. It does so once, and under a new generation.
        let displaced = &mut self.displaced[partition.index()];
        let resumed = displaced.take_if(|old| old.ring == token.ring && old.generation < token.generation).is_some();
        if forgotten && !resumed && before.ring != token.ring {
            *displaced = Some(before.clone());
        }

        if before.admits(token) || forgotten || resumed {
            self.changes += u32::from(before.incarnation != token.incarnation);
            *highest = Some(token.clone());
            return Ok(());
        }
        self.excused += u32::from(excused);
        ensure(excused, ONE_OWNER, || {
            let now = Term::from(token);
            let then = Term::from(&*before);
            let by = token.incarnation;
            let first = before.incarnation;

            format!("partition {partition}: executed at {now} by {by:?} after it was executed at {then} by {first:?}")
        })
    }
}

#[cfg(test)]
mod tests {
    use nats_ring::types::{Epoch, Generation, Incarnation};
    use uuid::Uuid;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn token(ring: u128, epoch: u64) -> FencingToken {
        let incarnation = Incarnation { start: 1, id: Uuid::from_u128(100 * ring + u128::from(epoch)) };
        FencingToken {
            ring: Uuid::from_u128(ring),
            generation: Generation::new(1),
            epoch: Epoch::new(epoch),
            incarnation,
        }
    }

    #[test]
    fn a_displaced_ring_resumes_only_under_a_new_generation_and_ends_the_other_ring() {
        let partition = PartitionId::new(0);
        let mut owners = Owners::new(1, SECOND);
        owners.executed(partition, &token(1, 2), Duration::ZERO).unwrap();
        owners.store_went_back(true, SECOND);
        let mut is_accepted = |token: FencingToken| owners.executed(partition, &token, SECOND * 5).is_ok();

        assert!(is_accepted(token(2, 1)));
        assert!(!is_accepted(token(1, 3)));
        assert!(is_accepted(FencingToken { generation: Generation::new(2), ..token(1, 3) }));
        assert!(!is_accepted(token(2, 1)));
    }

    #[test]
    fn no_change_counts_during_the_grace_period() {
        let mut owners = Owners::new(1, SECOND * 3);
        let mut changes = |token: FencingToken, at: Duration| {
            owners.executed(PartitionId::new(0), &token, at).unwrap();

            if at.is_zero() {
                owners.store_went_back(false, SECOND);
            }

            (owners.changes, owners.excused_for(at))
        };

        assert_eq!(changes(token(1, 2), Duration::ZERO), (0, SECOND * 4));

        // A new ring, started after the old one was lost. Its first ownership change is not counted.
        assert_eq!(changes(token(2, 1), SECOND * 2), (0, SECOND * 2));
        assert_eq!(changes(token(2, 2), SECOND * 3), (0, SECOND));
        assert_eq!(changes(token(2, 2), SECOND * 4), (1, Duration::ZERO));
        assert_eq!(changes(token(2, 3), SECOND * 4), (2, Duration::ZERO));
    }
}
