//! The number of watches that a stateful node accepts.

#[derive(Clone, Copy)]
pub(super) struct WatchLimit {
    pub(super) count: u64,
    /// The setting that determines it.
    pub(super) resource: &'static str,
}

impl WatchLimit {
    /// Several times the memory of a watch.
    const MEMORY_BYTES_PER_WATCH: u64 = 96 * 1024;
    /// For other connections, which take half of the descriptors up to 4,096, and for the worker, NATS and files.
    const RESERVED_DESCRIPTORS_MAX: u64 = 8192;

    pub(super) fn new(memory_bytes: u64, descriptors: Option<u64>) -> Self {
        let by_memory = memory_bytes / Self::MEMORY_BYTES_PER_WATCH;

        let descriptors = descriptors.unwrap_or(u64::MAX);
        let by_descriptors = descriptors - Self::RESERVED_DESCRIPTORS_MAX.min(descriptors / 4 * 3);

        if by_memory <= by_descriptors {
            Self { count: by_memory, resource: "--memory" }
        } else {
            Self { count: by_descriptors, resource: "its limit of open files" }
        }
    }
}
