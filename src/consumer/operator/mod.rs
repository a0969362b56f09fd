//! An operator's actions on a ring's stream: a `command` for the relay, its `status`, and the `redrive` of dead letters,
//! for which `transform` finds the subjects.

mod command;
mod redrive;
mod status;
mod transform;

pub(crate) use command::command_relay;
pub(crate) use redrive::{LetterSelection, Redrive};
pub(crate) use status::StreamStatus;
