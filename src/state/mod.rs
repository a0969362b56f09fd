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
//! let ring = Stateful::new(Counter).data_dir("data").start(node).await?;
//!
//! // `once` retries the call until it has an outcome, and it takes effect at most once.
//! let count: i64 = ring.call("visits", "add", "2").once().await?.json()?;
//! # Ok(()) }
//! ```
//!
//! # Layout
//! - `builder` starts a node, and `api` is what an application implements and uses.
//! - `service` dispatches calls and the requests in `protocol`. `consumption` turns stream messages into calls.
//! - `data` has a partition's contents and their format, and `partition` the rules for changing them.
//! - `turns` runs the handler and commits its results. `sends` and `messages` pass on their output, and `jobs` run
//!   outside turns.
//! - `watch` follows the replies of reads.
//! - `operator` reads and repairs keys, and `backup` serves and requests exports and imports.
//!
//! Every turn, also that of a timer, send or message, is a call through the ring. The ring therefore serialises the
//! turns of a key, and waits for them before a handoff.

mod api;
mod backup;
mod builder;
mod consumption;
mod data;
#[cfg(feature = "testing")]
mod in_memory;
mod jobs;
mod messages;
mod operator;
mod partition;
mod protocol;
mod sends;
mod service;
mod turns;
mod watch;

pub use api::handler::StateHandler;
pub use api::turn::Turn;
pub use builder::{Stateful, StatefulConsumer};
pub use data::replies::request_id;
pub use jobs::api::{JobAttempt, JobError, JobResult, NewJob, PendingJob};
pub use operator::client::StateClient;
pub use protocol::inspection::{KeyPage, KeyState, KeySummary};
pub use protocol::report::{EventKind, JobReport, JobStage, KeyReport, TurnSummary, WaitingWork};
#[cfg(feature = "http")]
pub(crate) use service::storage_of;
pub use watch::event::ReplyEvent;
pub use watch::hub::ReplyStream;

#[cfg(feature = "cli")]
pub(crate) use self::{
    api::handler::{RawHandler, TurnError, TurnEvent, TurnInput, TurnOutput},
    api::job_limits::JobLimits,
    api::messages::TurnMessages,
    api::turn::{RequestedSend, TimerUpdate, TurnEffects, Update},
    backup::client::{ImportOutcome, StateBackupClient},
    backup::plan::{FileSummary, ImportPlan},
    backup::{cut::RingCut, export::ExportResponse, export::StateCensus},
    builder::{CHANGE_MAX_BYTES, DEDUP_WINDOWS, JOB_GRACE_MAX, StateSettings},
    data::frozen::{JobItem, KeyItem, SendItem},
    data::imported::SourcePosition,
    data::job::{DEFAULT_JOB_ATTEMPTS, DEFAULT_JOB_TIMEOUT, JobSpec, PROGRESS_MAX_BYTES, check_job_operation},
    data::rows::{MessageId, OutgoingMessage},
    data::timers::{NAMED_TIMERS_MAX, check_timer_name},
    jobs::api::{JobCrash, JobErrorKind},
    partition::account::sends_max_bytes,
    protocol::full_reply::{FullReply, with_headers},
    protocol::operation::InternalOperation,
    service::{STATE_KIND, StateService},
    turns::stats::StateStats,
    watch::cursor::Cursor,
    watch::event::SharedEvent,
    watch::wire::aligned_delay,
};

/// Exported as `internals::state`.
#[cfg(all(feature = "cli", feature = "guard-switches"))]
pub(crate) mod for_tests {
    pub use crate::state::backup::simulated::SimulatedBackup;
}
