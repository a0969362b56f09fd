//! Ring-wide settings and state that owned partitions read on each write. Updated from the ring state machine.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::types::{Consistency, NodeName};

#[derive(Debug, Default)]
pub(in crate::node) struct RingFacts {
    /// A member that runs an earlier release, if any.
    outdated: Mutex<Option<NodeName>>,
    /// In milliseconds; 0 means no default TTL.
    default_ttl: AtomicU64,
    is_sliding: AtomicBool,
    /// Default for requests that specify no consistency level.
    consistency: Mutex<Consistency>,
}

impl RingFacts {
    pub(in crate::node) fn set(
        &self,
        outdated: Option<NodeName>,
        default_ttl: Option<Duration>,
        is_sliding: bool,
        default_consistency: Consistency,
    ) {
        // A sliding TTL is marked by a tag that members on an earlier release would reject.
        self.is_sliding.store(is_sliding && outdated.is_none(), Ordering::Relaxed);
        *self.consistency.lock().unwrap_or_else(PoisonError::into_inner) = default_consistency;
        *self.outdated.lock().unwrap_or_else(PoisonError::into_inner) = outdated;
        let ttl_ms = default_ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        self.default_ttl.store(ttl_ms, Ordering::Relaxed);
    }

    pub(super) fn consistency(&self) -> Consistency {
        *self.consistency.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn outdated(&self) -> Option<NodeName> {
        self.outdated.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn sliding_ttl(&self) -> Option<Duration> {
        self.default_ttl().filter(|_| self.is_sliding.load(Ordering::Relaxed))
    }

    pub(super) fn default_ttl(&self) -> Option<Duration> {
        let ttl_ms = self.default_ttl.load(Ordering::Relaxed);
        (ttl_ms > 0).then(|| Duration::from_millis(ttl_ms))
    }
}
