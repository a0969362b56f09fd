//! Code shared by all commands. Uses no other part of `cli`.
//!
//! Every error becomes a one-line message and an exit code. A client command writes its results through `Output`, which
//! treats a closed pipe as a normal end. Start at `exit`, then `client`.
//!
//! - Process: `exit`, `logging` with its `log_queue`, `runtime` and `signals`.
//! - Flags: `setting_flags` and `client` define the shared ones, and `help_headings` groups them.
//! - Reaching the ring: `login` builds the NATS credentials, `client` sends a request, `response` reads its fields, and
//!   `http_client` calls a node over HTTP.
//! - Text: `output` and `status_text`.
//! - `incarnation_file`: the `--life-file`, which `serve` writes and `ended` reads.

pub(super) mod client;
pub(super) mod denial;
pub(super) mod exit;
pub(super) mod help_headings;
pub(super) mod http_client;
pub(super) mod incarnation_file;
mod log_queue;
pub(super) mod logging;
pub(super) mod login;
pub(super) mod output;
pub(super) mod response;
pub(super) mod runtime;
pub(super) mod setting_flags;
pub(super) mod signals;
pub(super) mod status_text;
