//! Sidecars with `--state`, and the examples of stateful workers.

mod assistant;
mod backup;
mod batches;
mod capacity;
mod contract;
mod defaults;
#[cfg(target_os = "linux")]
mod disks;
mod examples;
mod failed_calls;
mod failing_handlers;
mod faults;
mod fixture;
mod generated;
mod isolation;
mod job_frameworks;
mod job_interruptions;
mod job_responses;
mod jobs;
mod lost_bucket;
mod message_lists;
mod operators;
mod recipes;
mod recovery;
mod renamed_nodes;
mod saga;
mod schema;
mod sends;
mod stream_controls;
mod streams;
mod stuck_keys;
mod supervision;
mod unknown_fields;
mod wallet;
mod watches;
mod worker_failures;
