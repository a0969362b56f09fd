//! A service that passes its hooks, requests and stream messages to a *worker*: an HTTP server in any language.
//!
//! `docs/reference/worker.md` is the contract, and `contract` encodes it. `worker` notices when the worker restarts
//! or hangs, or through `rejections` when it has lost its state. `service` implements `Service`, and `messages` the
//! consumer's `Handler`. `caller` routes an HTTP call to its owner, with a `body_label`, and gets a `response`.
//! `supervisor` withdraws the node while the worker is down, and restarts it through `process` and `launcher` if the
//! sidecar started it.
//!
//! `stateful` is the alternative for a worker whose state the ring keeps. Both kinds exchange requests with an
//! `instance` through a `link` and its `pool`, use `suspects` to find the work that crashes a worker, and `json` to
//! encode messages. `api` has the endpoints that callers use.

pub(crate) mod api;
mod body_label;
mod caller;
mod contract;
mod instance;
mod json;
mod launcher;
mod link;
mod messages;
mod pool;
mod process;
mod rejections;
mod response;
mod service;
mod settings;
mod stateful;
mod supervisor;
mod suspects;
mod worker;

pub(crate) use body_label::BodyLabel;
pub(crate) use caller::HttpCall;
pub(crate) use contract::WorkerUrl;
pub(crate) use launcher::{LAUNCHER_ARGUMENT, launch, own_program};
pub(crate) use messages::WorkerHandler;
pub(crate) use process::{REAPER_ARGUMENT, WorkerProcess, reap};
pub(crate) use response::CallResponse;
pub(crate) use service::WorkerService;
pub(crate) use settings::{CallLimits, Passthrough};
pub(crate) use stateful::{StatefulSupervisor, StatefulWorker};
pub(crate) use supervisor::WorkerSupervisor;
pub(crate) use worker::{ProbeError, Worker};
