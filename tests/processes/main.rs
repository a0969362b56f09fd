//! End-to-end tests of the binary: processes on real NATS servers, driven over HTTP, NATS and the command line.
//!
//! They share one test binary so that the crate is linked once. `cargo test --test processes manual::` runs one module.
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

use common::{cli, eventually, http};

mod admin;
mod admission;
mod auth;
mod bad_input;
mod batches;
mod blocked_output;
mod browsers;
mod build_scripts;
mod client_snippets;
mod commands;
mod common_mistakes;
mod config;
#[cfg(target_os = "linux")]
mod data_dir;
mod database_writes;
mod databases;
mod dedup;
mod deploy;
mod dev;
mod effective_settings;
mod elections;
mod examples;
mod formats;
mod http_access;
mod journal;
mod key_subjects;
mod killed_container;
mod logging;
mod manual;
mod membership;
mod micro_service;
mod monitoring;
mod nats_changes;
mod nginx;
mod node_memory;
mod openapi;
mod partial_results;
mod permissions;
mod plain_replies;
#[cfg(feature = "postgres")]
mod postgres;
mod program;
mod reading;
mod rejoin;
mod release_flush;
mod reply_subjects;
mod reservations;
mod rest_nodes;
mod ring_settings;
mod runner;
mod secrets;
mod selection;
mod servers;
mod sqlite_stores;
mod stateful_members;
mod stateful_messages;
#[cfg(target_os = "linux")]
mod stored_data;
mod streams;
mod tokens;
mod traces;
mod unreadable;
mod usage;
mod watching;
mod workers;
