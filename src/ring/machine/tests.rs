//! Tests of the state machine without I/O, from single steps to whole simulated rings.
//!
//! `rig` drives one machine step by step. `world` runs several against a store that delays, drops and reorders
//! operations, and `explore` follows every interleaving of a small ring. Both are checked against `invariants`.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod away;
mod coordinate;
mod copies;
mod explore;
mod failures;
mod former;
mod invariants;
mod lease;
mod leaving;
mod moves;
mod operators;
mod recovery;
mod report;
mod restore;
mod rig;
mod world;
