//! Follows the reply of a read. There is no log of changes: the watching process reads, waits at the key's owner until
//! the key differs from what that read saw, and reads again.
//!
//! - `wire` has the two requests, which `owner` executes.
//! - `hub` runs one `reader` for each watched key, and `watchers` decides what it reads and who gets the `event`.
//! - `cursor` lets a read reply with only what is new to a watcher.
//! - `routes` ends the waits that a failover or a reconnect may have lost.

pub(super) mod cursor;
pub(super) mod event;
pub(super) mod hub;
pub(super) mod owner;
mod reader;
mod routes;
mod watchers;
pub(super) mod wire;
