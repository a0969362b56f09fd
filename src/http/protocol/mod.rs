//! Converts between HTTP messages and the cache's types. Nothing here knows about routes or the node.
//!
//! Parsing is strict: input that would otherwise be ignored or altered is rejected with an [`ApiError`]. Start at
//! `error`, then read `parameters`, `headers` and `body` for the parts of a request, and `response` for the reply.
//! `rights` checks a request against the rights of its token.

mod body;
mod error;
mod header_kinds;
pub(crate) mod headers;
mod invalidation_body;
mod limits;
pub(crate) mod parameters;
pub(super) mod response;
pub(crate) mod rights;

pub(crate) use body::{BodyReader, RequestBody};
pub(crate) use error::ApiError;
pub(super) use header_kinds::HeaderKinds;
pub(super) use invalidation_body::reject_filter_in_body;
pub use limits::RequestLimits;
pub(crate) use limits::{ACTIVE_CONNECTION_BYTES, CountedByHandler, UNCOUNTED_BYTES};

/// Followed by the name of a stateful worker's read.
pub(crate) const WATCH_PREFIX: &str = "/v1/watch/";
