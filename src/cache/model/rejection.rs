//! The rejection of a cache request, and the state that the rejection reveals to the caller.

use crate::service::ServiceError;
use crate::types::{ErrorCode, Version};

/// A rejected request. Nothing was executed.
#[derive(Debug)]
pub(in crate::cache) struct RejectedRequest {
    pub(in crate::cache) error: ServiceError,
    /// The write that the request was checked against, if any. The rejection reveals that write as a read would, so it
    /// is sent only once the write is replicated as the consistency level requires.
    pub(in crate::cache) based_on: Option<Version>,
}

impl RejectedRequest {
    /// Wraps an error caused by the state at `version`: the entry's version, or the partition's last write if there is
    /// no entry.
    pub(in crate::cache) fn based_on(version: Version) -> impl FnOnce(ServiceError) -> Self {
        move |error| Self { error, based_on: Some(version) }
    }

    /// The rejection of a retry whose request was executed at `version`, with a response that cannot be rebuilt.
    pub(in crate::cache) fn response_gone(version: Version) -> Self {
        let message = "already executed: an earlier attempt succeeded, but its response is no longer available";
        Self::based_on(version)(ServiceError::new(ErrorCode::AnswerGone, message))
    }
}

impl From<ServiceError> for RejectedRequest {
    fn from(error: ServiceError) -> Self {
        Self { error, based_on: None }
    }
}
