//! In-memory tests that need no NATS server: individual components and whole rings in one process, mostly in simulated
//! time, plus the campaign's checker and schedule.
//!
//! They form one binary so that the crate is linked once. `cargo test --test memory rest::` runs one module.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    unreachable_pub
)]

#[path = "../campaign/checker/mod.rs"]
#[allow(dead_code, unreachable_pub, clippy::unwrap_used)]
mod checker;
#[path = "../common/mod.rs"]
mod common;
#[path = "../campaign/history.rs"]
#[allow(dead_code, unreachable_pub, clippy::disallowed_methods)]
mod history;
mod ledger;
#[path = "../common/one_node.rs"]
mod one_node;
#[path = "../campaign/planted_violations.rs"]
#[allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]
mod planted_violations;
mod recording_service;
#[path = "../campaign/schedule/mod.rs"]
#[allow(dead_code, unreachable_pub)]
mod schedule;

mod accumulation;
mod anti_entropy;
mod appending;
mod backing;
mod backing_writes;
mod busy_handoffs;
mod calls_per_key;
mod campaign_checker;
mod catch_up;
mod costs;
mod determinism;
mod durability;
mod eviction;
mod failed_handoffs;
mod failures;
mod front_ends;
mod full_sync;
mod garbage_collection;
mod health;
mod http_contract;
mod http_degraded_states;
mod http_shutdown;
mod key_hash;
mod loading;
mod locks;
mod new_operations;
mod overload;
mod oversized_response;
mod planner;
mod protocol;
mod refused_snapshot;
mod relays;
mod replica_reads;
mod request_fields;
mod rest;
mod service_kinds;
mod sliding;
mod slow_drain;
mod small_nodes;
mod state;
mod takeover;
mod testing_faults;
mod testing_kit;
mod warm_start;
mod watching;
mod withdrawal;
