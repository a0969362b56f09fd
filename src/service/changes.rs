//! What the owner's service does with each change of a replicated partition, and what it may ask about the copies.

use std::fmt;
use std::time::Duration;

use futures::future::BoxFuture;

use crate::replica::Change;
use crate::types::{Consistency, NodeName, Version};

/// How many copies a partition has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Copies {
    /// In sync, the owner's included; for what begins while the set changes, the smaller of both.
    pub in_sync: usize,
    /// Asked for, the owner's included.
    pub factor: usize,
    /// What the ring's requests ask for where they do not say it.
    pub consistency: Consistency,
}

impl Copies {
    /// Of a partition that is not replicated.
    pub const ONE: Self = Self { in_sync: 1, factor: 1, consistency: Consistency::Eventual };

    /// Whether there are enough of them in sync.
    pub const fn suffice_for(&self, level: Consistency) -> bool {
        self.in_sync >= level.copies_needed(self.factor)
    }
}

/// The grant ended before all copies were known to have it: whether they have is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the partition changed owner before its replicas acknowledged the write")]
pub struct NotCommitted;

/// Where the changes of one partition in one grant go.
pub trait ChangeLog: fmt::Debug + Send + Sync {
    /// Takes the next change: versions are of the grant's epoch and count 1, 2, 3, … Called under the service's own
    /// lock, so that the order is that of the changes; returns at once.
    fn append(&self, change: Change);

    /// How many copies there are now.
    fn copies(&self) -> Copies;

    /// Waits until every copy in sync has everything up to `version`; with how many have it. There is no limit of time:
    /// a copy that is silent leaves the set, and whoever asks has a deadline.
    ///
    /// # Errors
    /// [`NotCommitted`] where the grant ended first.
    fn committed(&self, version: Version) -> BoxFuture<'static, Result<Copies, NotCommitted>>;

    /// Whether the copies lack so much that it takes the memory of others: a write then waits until they have it, at any consistency.
    /// No, by default.
    fn is_far_ahead(&self) -> bool {
        false
    }

    /// How long what is stored lives, where a request does not say; for ever, by default.
    fn default_ttl(&self) -> Option<Duration> {
        None
    }

    /// The same, where reads renew it; they do not, by default.
    fn sliding_ttl(&self) -> Option<Duration> {
        None
    }

    /// A node of the ring that is of an earlier release, and would lose what that does not know; none by default.
    fn outdated(&self) -> Option<NodeName> {
        None
    }

    /// Asks every copy in sync, as of this call, whether it still follows this grant's epoch, and waits until all have said
    /// so and have everything that was written before the call. Then nobody else had begun to own the partition when it was
    /// made. There is no limit of time.
    ///
    /// # Errors
    /// [`NotCommitted`] where there is no other copy, one follows a later epoch, or the grant ended.
    fn confirm(&self) -> BoxFuture<'static, Result<(), NotCommitted>> {
        Box::pin(std::future::ready(Err(NotCommitted)))
    }
}
