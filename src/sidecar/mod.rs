//! A service that passes its hooks, requests and stream messages to a *worker*: an HTTP server in any language.
//!
//! `docs/reference/worker.md` is the contract, and `contract` encodes it. `worker` sends the requests through `pool`,
//! and notices when the worker restarts or hangs. `service` implements `Service`, and `messages` the consumer's
//! `Handler`. `supervisor` withdraws the node while the worker is down, and restarts it through `process` if the
//! sidecar started it.

mod contract;
mod messages;
mod pool;
mod process;
mod service;
mod settings;
mod supervisor;
mod worker;

pub(crate) use contract::WorkerUrl;
pub(crate) use messages::WorkerHandler;
pub(crate) use process::{REAPER_ARGUMENT, WorkerProcess, reap};
pub(crate) use service::WorkerService;
pub(crate) use settings::CallLimits;
pub(crate) use supervisor::WorkerSupervisor;
pub(crate) use worker::{ProbeError, Worker};
