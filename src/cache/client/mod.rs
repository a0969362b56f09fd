//! The caller's side of the cache.
//!
//! A client reaches the partitions only by sending commands, even to partitions on its own node, so it uses neither
//! `storage` nor `engine`. Every write holds a guard that invalidates its key in the near cache. Start at
//! `cache_client`.
//!
//! - `CacheClient`: `cache_client` (settings and sending), `operations`, `selection` (whole-cache operations),
//!   `decode`, `key_order` (the order within a batch), `load` (single-flight loading), `near` (the near cache).
//! - Built on it: `batch` (JSON batches), `selection_params` (whole-cache operations as JSON), `replicated_map`.
//! - `watch` receives the change feed.

#[cfg(feature = "http")]
pub(crate) mod batch;
pub(super) mod cache_client;
pub(super) mod decode;
mod key_order;
pub(super) mod load;
pub(super) mod near;
pub(super) mod operations;
pub(super) mod replicated_map;
pub(super) mod selection;
#[cfg(feature = "http")]
pub(crate) mod selection_params;
pub(super) mod watch;
