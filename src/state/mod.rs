//! Sharded state that survives crashes: you write a function from a key's state and an event to its new state, and the
//! ring stores, replicates and moves that state.
//!
//! A *turn* passes one key's state and one event, such as a call or a timer, to a [`StateHandler`]. The turns of a key
//! run one at a time. A turn's new state, reply, timers, [sends](Turn::send) to other keys and outgoing messages commit
//! together, on all in-sync replicas, before the caller gets the reply. The handler may run again for an event whose
//! turn did not commit, so its effects outside the [`Turn`] must be idempotent. Slow work, such as a call to
//! another system, belongs in a [job](NewJob), which holds no key.
//!
//! ```no_run
//! use nats_ring::state::{StateHandler, Stateful, Turn};
//! use nats_ring::{Bytes, ConnectOptions, NodeBuilder, NodeName, Request, RingName, ServiceError, async_trait, json};
//!
//! struct Counter;
//!
//! #[async_trait]
//! impl StateHandler for Counter {
//!     type State = i64;
//!
//!     async fn call(&self, turn: &mut Turn<i64>, request: Request) -> Result<Bytes, ServiceError> {
//!         let count = turn.state().copied().unwrap_or(0) + request.json::<i64>()?;
//!         turn.set(count);
//!
//!         json(&count)
//!     }
//! }
//!
//! # async fn example() -> Result<(), nats_ring::BoxError> {
//! let nats = ConnectOptions::new(["nats://localhost:4222"]);
//! let node = NodeBuilder::new(nats, RingName::new("counters")?, NodeName::new("node-1")?);
//! let ring = Stateful::new(Counter).start(node).await?;
//!
//! // `once` retries the call until it has an outcome, and it takes effect at most once.
//! let count: i64 = ring.call("visits", "add", "2").once().await?.json()?;
//! # Ok(()) }
//! ```
//!
//! # Layout
//! - The API: `builder` starts a node, and `handler` and `turn` are what an application implements and uses.
//! - Operators: `client` sends the messages in `inspection`. The owner changes a key in `repair`, and reads it in
//!   `queries`, whose `report` includes the `recent_turns`. `discard` drops the sends that wait for a key.
//! - `watch` follows the replies of reads.
//! - `backup` serves and requests exports and imports.
//! - `data` has a partition's contents and their format.
//! - Turns: `transition` starts and ends them in a `held` partition, `validation` checks their effects, and `commit`
//!   applies them, all without I/O. The `executor` drives those steps, the `store` replicates the changes, and
//!   `durability` says when an outcome may be shown. `full_reply` carries a call's headers and status.
//! - The ring: `service` dispatches calls and each internal `operation`, and `stats` reports on them.
//! - Output: `publisher` passes messages to the `subjects` that are allowed, through `streams`. `courier` passes sends
//!   to their targets' partitions, in a `delivery`. Each has a `budget`.
//! - `jobs` run outside turns. The `scheduler` requests the turns of timers, sends and job results, and `consumption`
//!   those of stream messages.
//! - Memory: the `account` divides it, and `room_reports` tell the other nodes. A turn that finds no room for its sends
//!   waits for `resumption`, and `congestion` explains why.
//!
//! Every turn, also that of a timer, send or message, is a call through the ring. The ring therefore serialises the
//! turns of a key, and waits for them before a handoff.

mod account;
mod backup;
mod budget;
mod builder;
mod client;
mod commit;
mod congestion;
mod consumption;
mod courier;
mod data;
mod delivery;
mod discard;
mod durability;
mod executor;
mod full_reply;
mod handler;
mod held;
#[cfg(feature = "testing")]
mod in_memory;
mod inspection;
mod jobs;
mod operation;
mod publisher;
mod queries;
mod recent_turns;
mod repair;
mod report;
mod resumption;
mod room_reports;
mod scheduler;
mod service;
mod stats;
mod store;
mod streams;
mod subjects;
mod transition;
mod turn;
mod validation;
mod watch;

#[cfg(all(feature = "cli", feature = "guard-switches"))]
#[doc(hidden)]
pub use backup::simulated::SimulatedBackup;
pub use builder::{Stateful, StatefulConsumer};
pub use client::StateClient;
pub use data::replies::request_id;
pub use handler::StateHandler;
pub use inspection::{KeyPage, KeyState, KeySummary};
pub use jobs::api::{JobAttempt, JobError, JobResult, NewJob, PendingJob};
pub use report::{EventKind, JobReport, JobStage, KeyReport, TurnSummary, WaitingWork};
#[cfg(feature = "http")]
pub(crate) use service::storage_of;
pub use turn::Turn;
pub use watch::event::ReplyEvent;
pub use watch::hub::ReplyStream;

#[cfg(feature = "cli")]
pub(crate) use self::{
    account::sends_max_bytes,
    backup::plan::{FileSummary, ImportPlan},
    backup::{client::StateBackupClient, cut::RingCut, export::ExportResponse, export::StateCensus},
    builder::{DEDUP_WINDOWS, StateSettings},
    data::frozen::{JobItem, KeyItem, SendItem},
    data::imported::SourcePosition,
    data::job::{DEFAULT_JOB_ATTEMPTS, DEFAULT_JOB_TIMEOUT, JobSpec, check_job_operation},
    data::rows::{MessageId, OutgoingMessage},
    data::timers::{NAMED_TIMERS_MAX, check_timer_name},
    full_reply::{FULL_REPLIES, FullReply, with_headers},
    handler::{JobLimits, RawHandler, TurnError, TurnEvent, TurnInput, TurnOutput},
    jobs::api::{JobCrash, JobErrorKind},
    operation::InternalOperation,
    service::{STATE_KIND, StateService},
    stats::StateStats,
    turn::{RequestedSend, TimerUpdate, TurnEffects, Update},
    watch::event::SharedEvent,
    watch::wire::aligned_delay,
};
