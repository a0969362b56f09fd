//! Fallbacks for commands that an owner of an earlier release does not know.

use bytes::Bytes;

use super::command::Command;
use super::native::{WANTS_TTL, split_prefix};
use crate::rpc::Rejection;
use crate::service::ServiceError;

/// Whether an older node rejected the command as unknown. Such a command was certainly not executed.
pub(in crate::cache) fn is_unknown_command(error: &ServiceError) -> bool {
    Rejection::of(error).is_unknown_command()
}

/// Undoes `native::ask_for_ttl`. `None` if the request has no such mark.
pub(in crate::cache) fn without_ttl_mark(payload: &[u8]) -> Option<Bytes> {
    let (prefix, marked) = split_prefix(payload);
    Some([prefix, marked.strip_prefix(&[WANTS_TTL])?].concat().into())
}

impl Command<'_> {
    /// An equivalent command for an owner that does not support this one, if there is one.
    pub(in crate::cache) fn legacy_equivalent(&self) -> Option<Self> {
        match self {
            Self::Add { by, ttl_ms, new_ttl_ms: None } => by.to_i64().map(|by| Self::Increment { by, ttl_ms: *ttl_ms }),
            Self::Missing { condition, .. } => Some(Self::GiveUp { condition: condition.clone() }),
            _ => None,
        }
    }
}
