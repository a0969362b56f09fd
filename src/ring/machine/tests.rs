//! Tests of the state machine without I/O, from single steps to whole simulated rings.
//!
//! `harness` drives one machine step by step. `world` runs several against a store that delays, drops and reorders
//! operations, and `explore` follows every interleaving of a small ring. Both are checked against `invariants`.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod coordinator;
mod crash_loops;
mod explore;
mod failures;
mod generation_fencing;
mod grace;
mod handoff;
mod harness;
mod invariants;
mod lease;
mod listed;
mod operators;
mod pacing;
mod recovery;
mod refill;
mod replica_set;
mod report;
mod reservations;
mod restore;
mod shutdown;
mod validate;
mod world;
