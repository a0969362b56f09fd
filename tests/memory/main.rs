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
#[path = "../common/one_node.rs"]
mod one_node;
#[path = "../campaign/plant.rs"]
#[allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::expect_used)]
mod plant;
mod recorded;
#[path = "../campaign/schedule.rs"]
#[allow(dead_code, unreachable_pub)]
mod schedule;

mod appending;
mod backing;
mod backing_writes;
mod campaign_judge;
mod comparing;
mod copy_reads;
mod copying;
mod costs;
mod determinism;
mod failures;
mod health;
mod http_contract;
mod http_shown;
mod http_shutdown;
mod key_hash;
mod loading;
mod planner;
mod rest;
mod returning;
mod sliding;
mod testing_faults;
mod testing_kit;
mod tidying;
mod warm_start;
