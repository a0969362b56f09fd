//! The commands with which operators read and change state, without calling the handler.
//!
//! The `client` sends them. The owner reads a key in `queries`, and changes it in `repair`. `discard` drops the sends
//! that wait for a key.

pub(super) mod client;
mod discard;
mod jobs;
pub(super) mod queries;
mod repair;
