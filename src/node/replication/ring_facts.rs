//! Ring-wide settings and state that owned partitions read on each write. Updated from the ring state machine.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::types::{Consistency, NodeName};

/// A copy of ring-wide state that can be read without locking the state machine. `StatePublisher` refreshes it.
#[derive(Debug, Default)]
pub(in crate::node) struct RingFacts {
    /// A member whose release predates tags and invalidation, if any.
    outdated_member: Mutex<Option<NodeName>>,
    /// Zero means no default TTL.
    default_ttl_ms: AtomicU64,
    /// Whether reads renew the default TTL.
    is_sliding: AtomicBool,
    /// Default for requests that specify no consistency level.
    consistency: Mutex<Consistency>,
}

impl RingFacts {
    pub(in crate::node) fn set(
        &self,
        outdated_member: Option<NodeName>,
        default_ttl: Option<Duration>,
        is_sliding: bool,
        default_consistency: Consistency,
    ) {
        // A sliding TTL is marked by a tag that members on an earlier release would reject.
        self.is_sliding.store(is_sliding && outdated_member.is_none(), Ordering::Relaxed);
        *self.consistency.lock().unwrap_or_else(PoisonError::into_inner) = default_consistency;
        *self.outdated_member.lock().unwrap_or_else(PoisonError::into_inner) = outdated_member;
        let ttl_ms = default_ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        self.default_ttl_ms.store(ttl_ms, Ordering::Relaxed);
    }

    pub(super) fn consistency(&self) -> Consistency {
        *self.consistency.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A member whose release predates tags and invalidation, if any.
    pub(super) fn outdated(&self) -> Option<NodeName> {
        self.outdated_member.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn sliding_ttl(&self) -> Option<Duration> {
        self.default_ttl().filter(|_| self.is_sliding.load(Ordering::Relaxed))
    }

    pub(super) fn default_ttl(&self) -> Option<Duration> {
        let ttl_ms = self.default_ttl_ms.load(Ordering::Relaxed);
        (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
    }
}
