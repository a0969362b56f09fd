//! Fault tests with real servers and processes: crashes, freezes, lost links, NATS outages, restarts and stale writers.
//!
//! Each file covers one kind of fault. `world` starts rings of node processes and inspects their state through HTTP,
//! NATS and the ring's bucket.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods, clippy::print_stderr)]

#[path = "../common/mod.rs"]
mod common;

mod cluster;
mod concurrent_drains;
mod crash;
mod databases;
mod deadlines;
mod drill;
mod edited_bucket;
mod fencing;
mod freeze;
mod lease_change;
mod links;
mod metadata_loss;
mod moves;
mod outage;
mod partial_network;
mod plain_clients;
mod recreated_ring;
mod replica_loss;
mod rolling_upgrade;
mod slow_links;
mod supervision;
mod suspended;
mod world;
