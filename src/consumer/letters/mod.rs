//! Dead letters: their `format`, and the `store` that makes sure that a stream holds each one, with the help of the
//! `inspector`.

pub(super) mod format;
mod inspector;
mod store;

pub(super) use format::DeadLetter;
pub(super) use inspector::check_dead_letter;
pub(super) use store::{LetterFindings, LetterStore};
