//! Keeps a list of stream messages from a worker that does not expect one, or that the list has crashed.

use bytes::Bytes;
use hyper::header::CONNECTION;
use hyper::{Response, Version};

use super::StatefulWorker;
use crate::service::ServiceError;
use crate::sidecar::contract::not_executed;
use crate::sidecar::suspects::Trial;
use crate::state::{RawHandler, TurnError, TurnEvent, TurnInput, TurnMessages};

impl StatefulWorker {
    /// Call this with the response to stream messages. A deploy may just have turned `messages_per_turn` on or off.
    pub(super) async fn refresh_message_form(&self, response: &Response<Bytes>) -> Result<(), ServiceError> {
        if self.is_checked() {
            return Ok(());
        }

        if self.messages_per_turn().is_some() {
            return Box::pin(self.refresh_health(self.limits.timeout)).await;
        }

        // A worker without keep-alive would otherwise get a health check after each of its messages.
        if response.status().is_success() && closes_connection(response) {
            return Ok(());
        }

        // The results of a worker that has not asked for lists count even while its checks fail or hang.
        let _ = Box::pin(self.refresh_health(self.limits.timeout / 4)).await;

        Ok(())
    }

    /// Fails if the worker now expects the other form. It may have responded without seeing any message.
    pub(super) fn check_message_form(&self, messages: &TurnMessages) -> Result<(), TurnError> {
        if messages.is_list() == self.messages_per_turn().is_some() {
            return Ok(());
        }

        Err(TurnError::Failed(not_executed(r#"the worker has added or removed "messages_per_turn" during the turn"#)))
    }
}

fn closes_connection(response: &Response<Bytes>) -> bool {
    match response.headers().get(CONNECTION) {
        Some(value) => value.as_bytes().eq_ignore_ascii_case(b"close"),
        None => response.version() == Version::HTTP_10,
    }
}

/// A crash counts against a turn's first message. It must run alone from then on, or it could become a dead letter for
/// a later one. The error makes the consumer split the turn, also on a node that has not seen the crash.
pub(super) fn check_not_suspect(input: &TurnInput, trial: &Trial<'_>) -> Result<(), TurnError> {
    match &input.event {
        TurnEvent::Message(messages) if messages.as_slice().len() > 1 && trial.is_suspect() => {
            Err(TurnError::Withheld(ServiceError::internal("the worker failed during these messages")))
        }
        _ => Ok(()),
    }
}
