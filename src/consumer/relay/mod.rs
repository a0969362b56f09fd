//! Consumes any stream as it is. The owner of partition 0 is the *relay*: it reads the stream with one JetStream
//! consumer, and holds each message until the owner of its key reports it as finished.
//!
//! Owners fetch their messages by sequence, and report their whole position. A lost request or response, or a new
//! relay, therefore needs nothing but the next request.
//!
//! - Pure logic: `position` is a partition's progress, and `record` the ring's. `window` has the relay's unfinished
//!   messages in a `queue` for each partition, and `cursor` an owner's side of the exchange, whose messages are in
//!   `wire`. The record also lists the `skipped` messages.
//! - The relay: `task` starts it and stores its record in the `bucket`. `source` reads the stream through `durable`,
//!   `server` responds to owners, and `commands` to operators. They have the state in `shared`.
//! - Every node: `enrolment` fixes a ring's start, `fetcher` talks to the relay, and `partition` runs one partition.
//!   With state, its position is in a `position_store`.

pub(super) mod bucket;
mod commands;
mod cursor;
pub(super) mod durable;
pub(super) mod enrolment;
pub(super) mod fetcher;
pub(super) mod origin;
pub(super) mod partition;
pub(super) mod position;
pub(super) mod position_store;
mod queue;
pub(super) mod record;
mod server;
pub(super) mod shared;
mod skipped;
mod source;
pub(super) mod task;
mod window;
pub(super) mod wire;

#[cfg(test)]
mod tests;
