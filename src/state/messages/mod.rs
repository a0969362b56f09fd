//! Publishes the messages of committed turns: the `publisher` stores them in `streams`.

pub(super) mod publisher;
pub(super) mod streams;
