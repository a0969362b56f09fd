//! The one account of a stateful node's memory. Does no I/O.
//!
//! | Use | Share | When it is used up |
//! |---|--:|---|
//! | State, timers, messages and replies to callers' IDs | 1/2 | Turns that grow their partition fail |
//! | Replies to generated IDs | 1/8 | The oldest are dropped |
//! | Replication logs | 1/8 | Absent nodes need a full sync |
//! | Waiting sends | 1/8 | Turns that send are held up |
//! | Their reserve | 1/8 | Turns of sends stop multiplying, and deliveries are refused |
//!
//! The first two are divided among the partitions, and the first can grow by the reserve of the quota. The frozen
//! copies of exports use what the others leave. Loading and replication are never refused.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::state::data::backlogs::Backlogs;
use crate::state::data::quota::Quota;
use crate::state::data::sends::{SendQueues, SendUsage};
use crate::types::{NodeName, PartitionCount};

pub(in crate::state) struct MemoryAccount {
    memory_bytes: u64,
    /// The smallest quota that any member has.
    quota_bytes: AtomicU64,
    /// Apart from the size, which every turn reads.
    quota_set_by: Mutex<Option<NodeName>>,
    /// Locked after a partition.
    backlogs: Mutex<Backlogs>,
    /// Notified when the other nodes should learn of this node's sends.
    pub(in crate::state) is_report_due: Notify,
}

/// Lets one node hold all partitions.
pub(in crate::state) fn default_quota_bytes(memory_bytes: u64, partitions: PartitionCount) -> u64 {
    memory_bytes / 2 / u64::from(partitions.get())
}

/// The replies to generated request IDs may take this much of each partition, in addition to the quota.
pub(in crate::state) fn generated_replies_max_bytes(quota_bytes: u64) -> u64 {
    quota_bytes / 4
}

fn send_account_bytes(memory_bytes: u64) -> u64 {
    memory_bytes / 8
}

/// The most memory that waiting sends can take, including their reserve.
pub(crate) fn sends_max_bytes(memory_bytes: u64) -> u64 {
    send_account_bytes(memory_bytes) * 2
}

impl MemoryAccount {
    pub(in crate::state) fn new(memory_bytes: u64, quota_bytes: u64) -> Self {
        Self {
            memory_bytes,
            quota_bytes: AtomicU64::new(quota_bytes),
            quota_set_by: Mutex::default(),
            backlogs: Mutex::new(Backlogs::new(send_account_bytes(memory_bytes))),
            is_report_due: Notify::new(),
        }
    }

    pub(in crate::state) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub(in crate::state) fn quota_bytes(&self) -> u64 {
        self.quota_bytes.load(Ordering::Relaxed)
    }

    pub(in crate::state) fn quota(&self) -> Quota {
        let set_by = self.quota_set_by.lock();

        Quota { bytes: self.quota_bytes(), set_by: set_by.clone() }
    }

    pub(in crate::state) fn set_quota(&self, quota: Quota) {
        let mut set_by = self.quota_set_by.lock();

        *set_by = quota.set_by;
        self.quota_bytes.store(quota.bytes, Ordering::Relaxed);
    }

    pub(in crate::state) fn log_bytes(&self) -> u64 {
        self.memory_bytes / 8
    }

    /// The room for `PartitionState::lasting_bytes`: all but the shares of the logs and the replies to generated IDs.
    /// It is half as much again as the quotas should add up to, so a full ring can do without a third of its nodes.
    pub(in crate::state) fn capacity_bytes(&self) -> u64 {
        self.memory_bytes / 4 * 3
    }

    pub(in crate::state) fn send_account_bytes(&self) -> u64 {
        send_account_bytes(self.memory_bytes)
    }

    /// The memory for frozen copies, while the partitions have this size.
    pub(in crate::state) fn unused_bytes(&self, held_bytes: u64) -> u64 {
        self.memory_bytes.saturating_sub(held_bytes + self.log_bytes())
    }

    pub(in crate::state) fn backlogs(&self) -> MutexGuard<'_, Backlogs> {
        self.backlogs.lock()
    }

    /// Brings the account up to date with a partition's sends. `recorded` is their size at the previous call.
    pub(in crate::state) fn record_sends(&self, sends: &mut SendQueues, recorded: &mut SendUsage) {
        let changes = sends.take_backlog_changes();
        let old_usage = std::mem::replace(recorded, sends.usage());
        if changes.is_empty() && old_usage == *recorded {
            return;
        }

        let mut backlogs = self.backlogs();
        backlogs.replace_usage(old_usage, *recorded);
        changes.into_iter().for_each(|change| backlogs.apply(change));

        if backlogs.is_report_due() {
            self.is_report_due.notify_one();
        }
    }

    /// Whether the node must refuse deliveries. Turns stop before that, so it takes senders that lack this node's
    /// reports, or data from a ring with more memory.
    ///
    /// A node whose sends are nearly all outgoing still accepts deliveries, because nothing else would drain them.
    pub(in crate::state) fn is_overflowing(&self, change_max_bytes: usize) -> bool {
        let margin_bytes = (self.send_account_bytes() / 8).max(2 * change_max_bytes as u64);
        let usage = self.backlogs().usage();

        usage.total_bytes() >= sends_max_bytes(self.memory_bytes) + margin_bytes && usage.inbox_bytes >= margin_bytes
    }
}
