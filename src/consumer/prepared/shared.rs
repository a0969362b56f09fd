//! The state that a node's partitions of a prepared stream share.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Semaphore;

use crate::consumer::jetstream::stream::StreamInfo;
use crate::consumer::layout::SubjectLayout;

/// Number of partitions that may replace their JetStream consumer at once, so that JetStream's API queue stays short.
const CONCURRENT_REPLACEMENTS: usize = 32;

pub(in crate::consumer) struct PreparedStream {
    pub(in crate::consumer) layout: SubjectLayout,
    pub(super) replacement_permits: Semaphore,
    /// The weight of the messages that all partitions have buffered.
    pub(super) buffered_weight: AtomicUsize,
    /// These three describe the stream when it was last read.
    pub(super) keeps_acked_messages: AtomicBool,
    pub(super) removed_through: AtomicU64,
    pub(super) last_sequence: AtomicU64,
}

impl PreparedStream {
    pub(in crate::consumer) fn new(layout: SubjectLayout) -> Self {
        Self {
            layout,
            replacement_permits: Semaphore::new(CONCURRENT_REPLACEMENTS),
            buffered_weight: AtomicUsize::new(0),
            keeps_acked_messages: AtomicBool::new(false),
            removed_through: AtomicU64::new(0),
            last_sequence: AtomicU64::new(0),
        }
    }

    pub(in crate::consumer) fn observe(&self, stream: &StreamInfo) {
        self.keeps_acked_messages.store(stream.keeps_acked_messages(), Ordering::Relaxed);
        self.removed_through.store(stream.removed_through(), Ordering::Relaxed);
        self.last_sequence.store(stream.state.last_seq, Ordering::Relaxed);
    }
}
