//! Runs the turn of a stream message as an item of `POST /messages`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use tokio::time::timeout;

use super::{RESPONSE_MAX_BYTES, StatefulWorker};
use crate::consumer::{BatchItem, BatchOutcome, Batcher, StreamMessage, batch_failure};
use crate::rpc::TRACE_HEADER;
use crate::service::ServiceError;
use crate::sidecar::contract::not_executed;
use crate::sidecar::json::{BATCH_PATH, encode_batch};
use crate::sidecar::pool::ExchangeErrorKind;
use crate::sidecar::response::check_batch_route;
use crate::sidecar::stateful::contract::encode_request;
use crate::sidecar::stateful::response::TurnExchange;
use crate::state::{TurnError, TurnInput, TurnOutput};
use crate::types::{BootClock, Clock};

impl StatefulWorker {
    pub(super) async fn run_in_batch(
        &self,
        batcher: &Batcher,
        input: &TurnInput,
        message: &StreamMessage,
        limit: Duration,
    ) -> Result<TurnOutput, TurnError> {
        let deadline = BootClock.now() + limit;
        let remaining = || deadline.since(BootClock.now());
        // The wait for a request comes out of the time for the worker.
        let patience = limit / 4;

        let trial = self.admit(input).await?;
        let (_, json) = encode_request(input, &[]).map_err(ServiceError::internal)?;
        let needs_own_request = message.needs_own_request || trial.is_suspect();
        let key = Some(Arc::clone(&input.key));
        let item = BatchItem { sequence: message.sequence, key, json, grant: None, needs_own_request };

        let submitted = batcher.submit(item.clone(), patience, |items| self.send_batch(input, items, patience));
        let outcome = timeout(remaining(), submitted).await.map_err(|_| batch_failure(&self.describe_timeout()))??;

        let result = match outcome {
            BatchOutcome::Finished(result) => result,
            BatchOutcome::Alone(_request) => {
                let items = [item];
                let body = encode_batch(&items);
                let sent = Box::pin(timeout(remaining(), self.send_turn(input, trial, BATCH_PATH, &body, patience)));
                let response = sent.await.map_err(|_| self.judge_timeout(input))??;

                results_of(response, &body, &items)?.remove(0)
            }
        };

        self.read_exchange(input, &TurnExchange::new(BATCH_PATH.to_owned(), 0, Response::new(result))).await
    }

    async fn send_batch(
        &self,
        leader: &TurnInput,
        items: Vec<BatchItem>,
        patience: Duration,
    ) -> Result<Vec<Bytes>, ServiceError> {
        let body = encode_batch(&items);

        // The messages have their traces in their own headers.
        let mut request = self.request(BATCH_PATH, &body)?;
        request.headers_mut().remove(TRACE_HEADER);

        let _permit = self.link.acquire_permit(patience).await?;
        self.check_ready(leader).map_err(|_| not_executed("the worker is down or behind"))?;

        match self.link.exchange_repeatable(&self.link.instance(), request, RESPONSE_MAX_BYTES, &[], None).await {
            Ok(response) => {
                self.refresh_message_form(&response).await?;
                results_of(response, &body, &items)
            }
            Err(error) if error.kind == ExchangeErrorKind::NotSent => Err(not_executed(&error.reason)),
            Err(error) if error.kind == ExchangeErrorKind::Abandoned && self.failure().is_some() => {
                Err(not_executed(&error.reason))
            }
            Err(error) => Err(ServiceError::internal(error.reason)),
        }
    }
}

fn results_of(response: Response<Bytes>, request: &Bytes, items: &[BatchItem]) -> Result<Vec<Bytes>, ServiceError> {
    check_batch_route(response.status())?;
    let exchange = TurnExchange::new(BATCH_PATH.to_owned(), request.len(), response);

    if exchange.is_success() { exchange.batch_results(items) } else { Err(exchange.rejection()?) }
}
