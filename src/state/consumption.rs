//! Connects a stream consumer to the state. Messages become calls to their keys, and the position a row.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;

use super::api::handler::RawHandler;
use super::data::rows::{MarkRow, Row};
use super::partition::durability::{CommitRule, check_replicas, wait_until_logged};
use super::partition::held::MessageTicket;
use super::protocol::operation::InternalOperation;
use super::service::StateService;
use super::turns::store::StateStore;
use crate::consumer::{
    AlreadyFailed, ConsumerError, GroupHandler, Handler, HeldUp, MESSAGE_TIMEOUT_MAX, NodeAccess, OpenedStream,
    PositionStore, StreamMessage, StreamOptions, StreamOrigin, StreamPosition,
};
use crate::node::WeakRing;
use crate::service::{BoxError, Grant, ServiceError};
use crate::types::ErrorCode;

struct StateConsumer {
    store: Arc<StateStore>,
    handler: Arc<dyn RawHandler>,
    ring: Arc<OnceLock<WeakRing>>,
    /// Covers the wait for the key, and the turn.
    timeout: Duration,
}

/// Gives the service a stream whose messages become turns of up to `turn_timeout`.
pub(super) async fn open_stream(
    service: &StateService,
    mut options: StreamOptions,
    turn_timeout: Duration,
    access: NodeAccess,
) -> Result<OpenedStream, ConsumerError> {
    // The call enforces the limit itself, so that the consumer knows whether the turn was applied.
    let timeout = turn_timeout.saturating_mul(2);
    options.message_timeout = turn_timeout.min(MESSAGE_TIMEOUT_MAX);
    options.timeout_margin = timeout;

    let store = Arc::clone(&service.executor.store);
    let handler = Arc::clone(&service.executor.handler);
    let consumer = Arc::new(StateConsumer { store, handler, ring: Arc::clone(&service.executor.ring), timeout });
    let stream = OpenedStream::open(options, Box::new(Arc::clone(&consumer)), Some(consumer), access).await?;
    let _ = service.consumer.set(Arc::clone(&stream.tasks));

    Ok(stream)
}

/// Withdraws a message when its attempt ends, so that a late turn cannot apply one that is being dead-lettered.
struct OfferedMessage<'a> {
    store: &'a StateStore,
    grant: &'a Grant,
    ticket: MessageTicket,
}

impl Drop for OfferedMessage<'_> {
    fn drop(&mut self) {
        self.store.slot(self.grant.partition).lock().offered.remove(&self.ticket);
    }
}

#[async_trait]
impl Handler for StateConsumer {
    async fn handle(&self, grant: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        self.handle_group(grant, Arc::new([message.clone()])).await.map(drop)
    }
}

#[async_trait]
impl GroupHandler for StateConsumer {
    fn messages_per_turn(&self) -> usize {
        self.handler.messages_per_turn().unwrap_or(1)
    }

    /// The call carries only a ticket. If the ring forwards it to the next owner, it therefore does nothing there.
    async fn handle_group(&self, grant: &Grant, messages: Arc<[StreamMessage]>) -> Result<usize, BoxError> {
        let ring = self.ring.get().and_then(WeakRing::upgrade);
        let ring = ring.ok_or_else(|| ServiceError::new(ErrorCode::Unavailable, "the node is starting or leaving"))?;

        let message = &messages[0];
        let ticket = MessageTicket { epoch: grant.epoch(), sequence: message.sequence, attempt: message.attempt };

        {
            let mut held = self.store.owned(grant)?;
            if held.dead_letter_mark(message).is_some() {
                return Err(AlreadyFailed.into());
            }

            held.offer(ticket, Arc::clone(&messages));
        }

        let _offered = OfferedMessage { store: &self.store, grant, ticket };

        let call = ring.call(&message.key, InternalOperation::Message.name(), postcard::to_vec(&ticket)?);
        let result = call.timeout(self.timeout).await;

        let mut held = self.store.slot(grant.partition).lock();
        held.offered.remove(&ticket);

        if let Some(message) = held.held_up_messages.get(&*message.key).filter(|message| message.ticket == Some(ticket))
        {
            return Err(HeldUp { reason: message.holdup.describe(), resumed: message.resumed.clone() }.into());
        }

        held.held_up_messages.remove(&*message.key);

        // A call can fail after its turn was applied.
        if let Err(error) = result {
            held.check_owner(grant)?;

            if held.mark_for(message).is_some() {
                return Err(ServiceError::from(error).into());
            }
        }

        Ok(1 + held.count_applied(&messages[1..]))
    }
}

#[async_trait]
impl PositionStore for StateConsumer {
    fn load(&self, grant: &Grant) -> Result<StreamPosition, ServiceError> {
        let held = self.store.owned(grant)?;
        held.data.applied.check_import_finished().map_err(ServiceError::bad_request)?;

        Ok(held.data.applied.position.clone())
    }

    fn origin(&self, grant: &Grant) -> Result<Option<StreamOrigin>, ServiceError> {
        Ok(self.store.owned(grant)?.data.applied.origin.clone())
    }

    fn set_origin(&self, grant: &Grant, origin: StreamOrigin) -> Result<(), ServiceError> {
        self.store.commit_rows(grant, vec![Row::Origin(origin)]).map(drop)
    }

    async fn mark_failed(&self, grant: &Grant, message: &StreamMessage) -> Result<bool, ServiceError> {
        let mark = {
            let held = self.store.owned(grant)?;
            held.mark_for(message).or_else(|| held.dead_letter_mark(message))
        };

        let Some(mark) = mark else { return Ok(false) };

        // A dead letter cannot be taken back, so its mark must survive even a power failure.
        self.commit_row(grant, Row::Mark(MarkRow { is_dead_letter: true, ..mark }), CommitRule::Synced).await?;
        Ok(true)
    }

    async fn commit(&self, grant: &Grant, position: &StreamPosition) -> Result<(), ServiceError> {
        self.commit_row(grant, Row::Position(position.clone()), CommitRule::Replicated).await
    }
}

impl StateConsumer {
    async fn commit_row(&self, grant: &Grant, row: Row, rule: CommitRule) -> Result<(), ServiceError> {
        check_replicas(grant, CommitRule::Replicated)?;
        let version = self.store.commit_rows(grant, vec![row])?;

        // The turns of the messages have not waited for this node's own log.
        wait_until_logged(grant, rule, version).await
    }
}
