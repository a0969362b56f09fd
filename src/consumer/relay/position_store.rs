//! The interface to a service that keeps the effects of the messages.

use async_trait::async_trait;
use tokio_util::sync::CancellationToken;

use super::origin::StreamOrigin;
use super::position::StreamPosition;
use crate::consumer::group::GroupHandler;
use crate::consumer::handler::StreamMessage;
use crate::service::{Grant, ServiceError};

/// Keeps each partition's position together with the effects of its messages, so that both roll back together.
#[async_trait]
pub(crate) trait PositionStore: GroupHandler {
    fn load(&self, grant: &Grant) -> Result<StreamPosition, ServiceError>;

    /// Stores the position after the effects so far, and waits until it would survive a failover.
    async fn commit(&self, grant: &Grant, position: &StreamPosition) -> Result<(), ServiceError>;

    /// The ring whose consumption the partition continues, if its state was imported.
    fn origin(&self, grant: &Grant) -> Result<Option<StreamOrigin>, ServiceError>;

    fn set_origin(&self, grant: &Grant, origin: StreamOrigin) -> Result<(), ServiceError>;

    /// Records durably that a message must never take effect. From then on its attempts fail with [`AlreadyFailed`], on
    /// any owner, until its key moves on. Returns false if the message is finished already.
    async fn mark_failed(&self, grant: &Grant, message: &StreamMessage) -> Result<bool, ServiceError>;
}

#[derive(Debug, thiserror::Error)]
#[error("the message used up its attempts on an earlier owner, and can only become a dead letter")]
pub(crate) struct AlreadyFailed;

/// The message's turn found no room for its sends. That is no failure, so it is not retried until it is `resumed`.
#[derive(Debug, thiserror::Error)]
#[error("it only waits: {reason}")]
pub(crate) struct HeldUp {
    pub(crate) reason: String,
    pub(crate) resumed: CancellationToken,
}
