//! Tests of in-process nodes, clients and adapters against real NATS servers.
//!
//! They share one binary so that the crate is linked only once. `cargo test --test embedded hooks::` runs one module.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::disallowed_methods,
    clippy::print_stdout,
    clippy::print_stderr,
    unreachable_pub
)]

#[path = "../common/mod.rs"]
mod common;
#[path = "../common/server_conf.rs"]
mod server_conf;

#[path = "../common/faulty_counters.rs"]
mod faulty_counters;

use common::{cli, eventually};

mod bundles;
mod bus_conformance;
mod connect;
mod hook_faults;
mod hooks;
mod install;
mod lanes;
mod micro;
mod relays;
mod ring_client;
mod ring_client_faults;
mod shared_connections;
mod store_conformance;
mod stream_conformance;
