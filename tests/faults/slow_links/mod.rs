//! The guarantees on slow and saturated links: three real nodes with default settings, each behind a proxy that delays
//! or throttles and loses nothing.
//!
//! `NATS_RING_PROGRAM` names another build of the program to test. `ROUND_TRIPS_MS=dense`, or a list such as `300,440`,
//! selects the points of the sweep. `LOGS` names an existing folder for the nodes' logs.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, clippy::disallowed_methods, unreachable_pub)]

mod ring;
mod saturation;
mod slow_node;
mod sweep;
