//! One partition on this node, and the rules for changing it. Does no I/O.
//!
//! A `held` partition has its data, and what only its owner knows. `commit` checks a change against the memory
//! `account` and applies it, and `durability` says when its outcome may be shown. `congestion` explains why work waits.

pub(super) mod account;
pub(super) mod commit;
pub(super) mod congestion;
pub(super) mod durability;
pub(super) mod held;
