//! The handler of every node, with and without state. It fails as each message's fate says.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::FutureExt;
use nats_ring::consumer::{Handler, MessageKey, StreamMessage, StreamOptions};
use nats_ring::internals::consumer::SimulatedBatcher;
use nats_ring::state::{StateHandler, Stateful, Turn};
use nats_ring::testing::TestRing;
use nats_ring::types::Clock;
use nats_ring::{BoxError, Bytes, ErrorCode, Grant, Request, Ring, ServiceError, async_trait, json};

use super::history::{Fate, MessageId, StreamHistory, id_in};
use super::scenario::{LETTER_SUBJECT, MESSAGE_TIMEOUT, STREAM, StreamScenario};
use crate::workers::faults::{Fault, RESTARTS};
use crate::workers::{Storage, Workload};

const SLOW: Duration = Duration::from_millis(150);
const BATCH_SIZE: usize = 8;
const CONCURRENT_BATCHES: usize = 8;

#[derive(Clone)]
pub(super) struct JobHandler {
    pub(super) scenario: StreamScenario,
    clock: Arc<dyn Clock>,
    history: Arc<Mutex<StreamHistory>>,
    /// That of one node.
    batcher: Option<Arc<SimulatedBatcher>>,
}

impl JobHandler {
    pub(super) fn new(scenario: StreamScenario, clock: Arc<dyn Clock>) -> Self {
        Self { scenario, clock, history: Arc::default(), batcher: None }
    }

    pub(super) fn history(&self) -> MutexGuard<'_, StreamHistory> {
        self.history.lock().unwrap()
    }

    async fn start_consumer(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let key = MessageKey::Tokens(vec![2]);
        let filters = self.scenario.filters().iter().copied();
        let mut options = filters.fold(StreamOptions::new(STREAM).message_key(key), StreamOptions::filter);
        let mut handler = self.clone();

        if self.scenario.letters.is_some() {
            options = options.dead_letter(LETTER_SUBJECT);
        }

        if self.scenario.has_batches {
            options = options.concurrency(CONCURRENT_BATCHES);
            handler.batcher = Some(Arc::new(SimulatedBatcher::attach_to(&mut options, BATCH_SIZE)));
        }

        if self.scenario.is_stateful {
            let service = Stateful::new(handler).reads(["read"]).sync(storage == Storage::SyncedLog);
            let service = service.messages_per_turn(self.scenario.messages_per_turn);

            return service.consume(options).start_in(ring, name).await.unwrap();
        }

        let consumer = SimulatedBatcher::consumer(options, handler);
        consumer.message_timeout(MESSAGE_TIMEOUT).start_in(ring, name).await.unwrap()
    }

    async fn receive(&self, messages: &[StreamMessage]) -> Result<(), ServiceError> {
        let ids = Vec::from_iter(messages.iter().map(|message| id_in(&message.payload)));
        let Some(batcher) = &self.batcher else { return self.run_transaction(&ids).await };

        let mut item = messages[0].clone();
        item.payload = json(&ids)?;

        batcher.send(&item, MESSAGE_TIMEOUT / 8, |payloads| self.serve_batch(payloads)).await
    }

    /// As for a sidecar, a crash or a hang of the worker is a failed request.
    async fn serve_batch(&self, payloads: Vec<Bytes>) -> Result<Vec<Bytes>, ServiceError> {
        let lists = payloads.iter().map(|payload| serde_json::from_slice::<Vec<MessageId>>(payload).unwrap());
        let ids = Vec::from_iter(lists.flatten());
        let transaction = AssertUnwindSafe(self.run_transaction(&ids)).catch_unwind();

        match tokio::time::timeout(MESSAGE_TIMEOUT / 2, transaction).await {
            Ok(Ok(result)) => result.map(|()| payloads),
            Ok(Err(_)) | Err(_) => Err(ServiceError::internal("no result within the limit")),
        }
    }

    async fn run_transaction(&self, ids: &[MessageId]) -> Result<(), ServiceError> {
        for id in ids {
            self.run(*id).await?;
        }

        for id in ids {
            self.history().messages[*id].succeeded_at.push(self.clock.now());
        }

        Ok(())
    }

    async fn run(&self, id: MessageId) -> Result<(), ServiceError> {
        match self.begin(id) {
            Fate::Succeeds | Fate::Unselected => {}
            Fate::Slow => tokio::time::sleep(SLOW).await,
            Fate::FailsOnce | Fate::Poison => return Err(ServiceError::internal("failed on purpose")),
            Fate::Unavailable => return Err(ServiceError::new(ErrorCode::Unavailable, "the database is down")),
            Fate::PanicsOnce => std::panic::resume_unwind(Box::new("panicked on purpose")),
            Fate::HangsOnce | Fate::Hangs => std::future::pending().await,
        }

        Ok(())
    }

    /// Returns the fate of this attempt.
    fn begin(&self, id: MessageId) -> Fate {
        let message = &mut self.history().messages[id];
        message.started_at.push(self.clock.now());

        match message.fate {
            Fate::FailsOnce | Fate::PanicsOnce | Fate::HangsOnce if message.started_at.len() > 1 => Fate::Succeeds,
            fate => fate,
        }
    }
}

#[async_trait]
impl Handler for JobHandler {
    async fn handle(&self, _: &Grant, message: &StreamMessage) -> Result<(), BoxError> {
        Ok(self.receive(std::slice::from_ref(message)).await?)
    }
}

#[async_trait]
impl StateHandler for JobHandler {
    /// The messages that have taken effect, in that order.
    type State = Vec<MessageId>;

    async fn call(&self, turn: &mut Turn<Self::State>, _: Request) -> Result<Bytes, ServiceError> {
        json(&turn.state().cloned().unwrap_or_default())
    }

    async fn messages(&self, turn: &mut Turn<Self::State>, messages: &[StreamMessage]) -> Result<(), ServiceError> {
        let ids = Vec::from_iter(messages.iter().map(|message| id_in(&message.payload)));

        turn.state_or_default().extend(&ids);
        self.history().record_turn(&ids);

        self.receive(messages).await
    }
}

impl Workload for JobHandler {
    async fn start_node(&self, ring: &TestRing, name: &str, storage: Storage) -> Ring {
        let node = self.start_consumer(ring, name, storage).await;
        node.monitor_by(|_| Default::default());

        node
    }

    fn record_fault(&self, fault: Fault, description: String) {
        let is_volatile = self.scenario.is_stateful && self.scenario.storage == Storage::Memory;
        let mut history = self.history();

        history.faults.push(description);
        history.has_lost_bucket |= fault == Fault::MetadataLoss;
        history.has_lost_state |= is_volatile && RESTARTS.contains(&fault);
    }
}
