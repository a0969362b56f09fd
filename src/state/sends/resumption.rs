//! Lets the work that is held up run again. Start at `run`.
//!
//! A *sweep* asks the account, not the handler, which turns would find room. It resumes only as many as fit together,
//! oldest first, so that a handler rarely runs in vain. A few of the others are retried anyway, because a new version
//! of the handler may send something else.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::state::data::backlogs::Backlogs;
use crate::state::data::send_limits::{SendDemand, SendRoom};
use crate::state::partition::held::BackgroundKind;
use crate::state::turns::store::StateStore;
use crate::types::{PartitionId, SharedSort, Time};

const SWEEP_INTERVAL: Duration = Duration::from_millis(200);
/// The interval grows by this much for each holdup, which limits the share of the CPU that sweeps take.
const INTERVAL_PER_HOLDUP: Duration = Duration::from_micros(20);
/// Work is retried without room no sooner than this.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Work that is held up.
struct Waiter {
    partition: PartitionId,
    kind: BackgroundKind,
    key: Arc<str>,
    demand: SendDemand,
    /// The earliest goes first.
    priority: Time,
}

/// The room that is promised to turns that are resumed, and have not finished yet.
#[derive(Default)]
struct Promises {
    by_target: BTreeMap<Arc<str>, u64>,
    growth_bytes: u64,
}

impl Promises {
    fn add(&mut self, demand: &SendDemand) {
        *self.by_target.entry(Arc::clone(&demand.target)).or_default() += demand.added_bytes;
        self.growth_bytes += demand.growth_bytes();
    }

    fn leave_room_for(&self, Waiter { key, demand, .. }: &Waiter, backlogs: &Backlogs) -> bool {
        let room = backlogs.room();
        let room = SendRoom { used_bytes: room.used_bytes + self.growth_bytes, ..room };
        let promised_bytes = self.by_target.get(&demand.target).copied().unwrap_or(0);

        room.admit(demand, backlogs.of(key), backlogs.of(&demand.target) + promised_bytes).is_ok()
    }
}

/// The holdups of all partitions at one moment.
#[derive(Default)]
struct Sweep {
    holdups: usize,
    promises: Promises,
    /// Each of these alone would find room.
    admissible: Vec<Waiter>,
    /// These would not, and are due for a retry.
    retriable: BTreeMap<(Time, usize), Waiter>,
}

impl Sweep {
    /// Finds the `retries` that have waited longest.
    fn of(store: &StateStore, retries: usize, now: Time) -> Self {
        let mut sweep = Self::default();

        for (partition, slot) in store.slots() {
            let held = slot.lock();

            for (kind, key, holdup) in held.holdups() {
                let demand = &holdup.demand;
                let waiter = |priority| Waiter { partition, kind, key: key.clone(), demand: demand.clone(), priority };
                sweep.holdups += 1;

                if holdup.is_resumed {
                    sweep.promises.add(demand);
                } else if store.account.backlogs().admit(key, demand).is_ok() {
                    sweep.admissible.push(waiter(holdup.since));
                } else if now.since(holdup.changed_at) >= RETRY_DELAY {
                    sweep.retriable.insert((holdup.changed_at, sweep.holdups), waiter(holdup.changed_at));
                }

                if sweep.retriable.len() > retries {
                    sweep.retriable.pop_last();
                }
            }
        }

        sweep
    }

    fn choose(mut self, store: &StateStore) -> Vec<Waiter> {
        self.admissible.shared_sort_by_key(|waiter| waiter.priority);

        self.admissible.retain(|waiter| {
            let fits = self.promises.leave_room_for(waiter, &store.account.backlogs());
            if fits {
                self.promises.add(&waiter.demand);
            }

            fits
        });

        self.admissible.into_iter().chain(self.retriable.into_values()).collect()
    }
}

/// Never returns.
pub(in crate::state) async fn run(store: &StateStore) {
    let mut holdups: usize = 0;
    let mut retries = 1;

    loop {
        tokio::time::sleep(SWEEP_INTERVAL + INTERVAL_PER_HOLDUP * holdups as u32).await;

        let sweep = Sweep::of(store, retries, store.clock.now());

        // While holdups end, the handler may have been fixed, so the retries multiply.
        retries = 1 + 2 * holdups.saturating_sub(sweep.holdups).min(retries);
        holdups = sweep.holdups;

        for Waiter { partition, kind, key, .. } in sweep.choose(store) {
            store.resume(partition, kind, &key);
        }

        if holdups == 0 {
            store.has_holdups.notified().await;
        }
    }
}
