//! The values that the hooks on the path of a request take and return.

use super::{Preparation, ServiceError};
use crate::types::PartitionId;

/// The result of `FastPathHooks::execute_now`.
pub enum ExecutedNow {
    /// The result is final.
    Finished(Result<(), ServiceError>),
    /// The response must wait, as for replicas, and an error replaces it. The request counts as running meanwhile.
    Waiting(Preparation),
}

/// A key that is about to be used. See `FastPathHooks::prefetch_keys`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UpcomingKey<'a> {
    pub(crate) partition: PartitionId,
    pub(crate) key: &'a [u8],
    /// The ID that the owner will look up.
    pub(crate) request_id: Option<crate::types::RequestId>,
}
