//! A worker whose state the ring keeps (`--state`). It holds nothing itself, so it needs no hooks, and may restart or
//! run as several processes.
//!
//! `contract` encodes a turn as a request, and decodes its result, and `batch_results` those of a batch. `handler`
//! sends the requests, `response` classifies the worker's responses, and `supervisor` checks the worker's health and
//! restarts it. `background_window` keeps a burst of timers or sends from filling the worker's queue. `jobs` sends the
//! requests of jobs, within the limits of the `job_offer`. `job_reader` reads their responses within the
//! `result_memory`, and `job_response` decodes the progress and the result.

mod background_window;
mod batch_results;
mod contract;
mod handler;
mod job_occupation;
mod job_offer;
mod job_reader;
mod job_response;
mod jobs;
mod response;
mod result_memory;
mod supervisor;

pub(crate) use handler::StatefulWorker;
pub(crate) use supervisor::StatefulSupervisor;
