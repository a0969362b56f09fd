//! Dead letters: their `format`, and the `store` that makes sure that a stream holds each one.

pub(super) mod format;
mod store;

pub(super) use format::DeadLetter;
pub(super) use store::{LetterStore, check_dead_letter};
