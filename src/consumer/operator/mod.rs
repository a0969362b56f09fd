//! An operator's actions on a ring's stream: a `command` for the relay, its `status`, and the `redrive` of dead
//! letters, within the stream's `capacity`.

mod capacity;
mod command;
mod redrive;
mod status;

pub(crate) use command::command_relay;
pub(crate) use redrive::{LetterSelection, Redrive};
pub(crate) use status::StreamStatus;
