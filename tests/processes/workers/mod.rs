//! Sidecars and stream consumers, with real NATS servers, processes and workers.
#![allow(unreachable_pub, clippy::unwrap_used, clippy::disallowed_methods, clippy::print_stderr)]

mod advice;
mod any_stream;
mod batches;
mod consumer;
mod consumer_group;
mod examples;
mod exclusive;
mod fake_worker;
mod fixture;
mod frameworks;
mod prepare;
mod rate_limits;
mod rolling_deploy;
mod rust_peers;
mod sidecar;
mod stateful;
mod stream_changes;
mod streams;
mod upgrade;
mod worker_process;
