//! A sidecar's batches for the crate's simulation, with a function in place of the worker.

use std::time::Duration;

use bytes::Bytes;

use super::batcher::{BatchItem, BatchOutcome, Batcher};
use crate::consumer::{Consumer, Handler, StreamMessage, StreamOptions};
use crate::service::ServiceError;

/// Not part of the API.
pub struct SimulatedBatcher(Batcher);

impl SimulatedBatcher {
    /// For a worker that declares this `size`.
    pub fn attach_to(options: &mut StreamOptions, size: usize) -> Self {
        let batcher = Batcher::attach_to(options);
        batcher.declare(size);

        Self(batcher)
    }

    /// A consumer without state.
    pub fn consumer(options: StreamOptions, handler: impl Handler) -> Consumer {
        Consumer::with_options(options, handler)
    }

    /// Passes the message's payload to `worker`, together with others.
    pub async fn send<F>(
        &self,
        message: &StreamMessage,
        patience: Duration,
        worker: impl Fn(Vec<Bytes>) -> F,
    ) -> Result<(), ServiceError>
    where
        F: Future<Output = Result<Vec<Bytes>, ServiceError>>,
    {
        let json = message.payload.clone();
        let item = BatchItem {
            sequence: message.sequence,
            key: None,
            json: json.clone(),
            grant: None,
            needs_own_request: message.needs_own_request,
        };

        let send = |items: Vec<BatchItem>| worker(items.into_iter().map(|item| item.json).collect());

        match self.0.submit(item, patience, send).await? {
            BatchOutcome::Finished(_) => Ok(()),
            BatchOutcome::Alone(_request) => worker(vec![json]).await.map(drop),
        }
    }
}
