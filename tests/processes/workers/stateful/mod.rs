//! Sidecars with `--state`, and the examples of stateful workers.

mod backup;
mod batches;
mod contract;
mod examples;
mod failing_handlers;
mod faults;
mod fixture;
mod operators;
mod schema;
mod sends;
mod stream_controls;
mod streams;
mod stuck_keys;
mod supervision;
mod wallet;
mod watches;
