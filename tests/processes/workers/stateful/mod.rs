//! Sidecars with `--state`, and the examples of stateful workers.

mod backup;
mod contract;
mod examples;
mod faults;
mod fixture;
mod operators;
mod streams;
mod supervision;
