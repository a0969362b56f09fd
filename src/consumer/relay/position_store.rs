//! The interface to a service that keeps the effects of the messages.

use async_trait::async_trait;

use super::position::StreamPosition;
use crate::consumer::handler::StreamMessage;
use crate::service::{Grant, ServiceError};

/// Keeps each partition's position together with the effects of its messages, so that both roll back together.
#[async_trait]
pub(crate) trait PositionStore: Send + Sync + 'static {
    fn load(&self, grant: &Grant) -> Result<StreamPosition, ServiceError>;

    /// Stores the position after the effects so far, and waits until it would survive a failover.
    async fn commit(&self, grant: &Grant, position: &StreamPosition) -> Result<(), ServiceError>;

    /// Records that a message must no longer take effect, because it was dead-lettered.
    fn skip(&self, grant: &Grant, message: &StreamMessage) -> Result<(), ServiceError>;
}
