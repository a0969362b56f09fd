//! Nodes, clients and adapters in the test's own process, on real NATS servers.
//!
//! One program, so that the crate is linked once. `cargo test --test embedded hooks::` runs one module.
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

use common::{cli, eventually};

mod bundles;
mod bus_conformance;
mod connect;
mod hooks;
mod install;
mod micro;
mod ring_client;
mod ring_client_faults;
mod shared_connections;
mod store_conformance;
