//! Receives NATS messages on the ring's plain subjects, the partition subjects and this node's own subject.
//!
//! Each subject has one reader, which dispatches each message immediately. Slow work runs in other tasks, so that it
//! never blocks a reader. Start at `plain` for *plain* clients, which use NATS directly, and at `node_subject` for
//! other nodes and *native* clients, which use this library.

mod arrival;
mod calls;
mod drain;
mod lanes;
mod node_subject;
mod plain;
mod probes;
mod read_failover;
mod state;
mod subscriptions;

pub(super) use drain::DrainHandler;
pub(super) use node_subject::own_subject;
pub(super) use read_failover::{LIVENESS_PROBE, ReadFailover};
pub(super) use state::{Ingress, LocalQueries, MALFORMED_LOG_INTERVAL, MAX_ASYNC_QUERIES};
pub(super) use subscriptions::Subscriptions;
