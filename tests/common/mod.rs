//! Helpers shared by the integration tests.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::disallowed_methods)]

pub mod bulk;
pub mod cli;
pub mod cluster;
pub mod documents;
pub mod event_stream;
pub mod eventually;
pub mod http;
pub mod identity;
pub mod nats_server;
pub mod node;
pub mod ports;
pub mod postgres;
pub mod preload;
pub mod proxy;
pub mod recorder;
pub mod release;
pub mod routes;
pub mod scripted;
pub mod sink;
pub mod skip;
pub mod small_disk;
pub mod traffic;
