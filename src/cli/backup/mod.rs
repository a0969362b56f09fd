//! `export` and `import`: copy the data of a running ring to a file of JSON Lines, and back.
//!
//! Both work in constant memory, and repeat a request that fails while a partition moves. Start at `export` or
//! `import`.
//!
//! - `format` reads and writes the lines, and does no other I/O.
//! - Exporting: `export` runs `cache_source` or `state_source`, which check the `first_owners` and write to a
//!   `destination`.
//! - Importing: `import` passes the `batches` of a file to `cache_target` or `state_target`, each a `target`.
//! - Shared: `connection`, `pacing` (request sizes and retries) and `progress`.

mod batches;
mod cache_source;
mod cache_target;
mod connection;
mod destination;
pub(super) mod export;
mod first_owners;
mod format;
pub(super) mod import;
mod pacing;
mod progress;
mod state_source;
mod state_target;
mod target;
