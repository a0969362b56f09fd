//! The commands that show or change the ring itself, one file per topic.
//!
//! Most call [`crate::admin`], which holds the logic; these files only define flags and format results. Start at
//! `placement` for a small example.
//!
//! - Showing the ring: `overview` (with `survey`, `reachability` and `partition_map`), `owner`, `plan`, `watch`,
//!   `alerts` and `journal`.
//! - Changing it: `placement`, `ring_settings`, `maintenance` and `ended`. `change` has their `--wait` flag and report.
//! - `ready`: one node's readiness, over HTTP.
//! - `store`: the backing databases.
//! - Consumed streams: `stream`, `prepare_stream`, and `lag` for `status`.

pub(super) mod alerts;
pub(super) mod change;
pub(super) mod ended;
mod jobs;
pub(super) mod journal;
mod lag;
pub(super) mod maintenance;
pub(super) mod overview;
pub(super) mod owner;
mod partition_map;
pub(super) mod placement;
pub(super) mod plan;
pub(super) mod prepare_stream;
mod reachability;
pub(super) mod ready;
pub(super) mod restore;
pub(super) mod ring_settings;
pub(super) mod store;
pub(super) mod stream;
mod survey;
pub(super) mod watch;
