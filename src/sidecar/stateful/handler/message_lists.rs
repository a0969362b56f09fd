//! Keeps a list of stream messages from a worker that does not expect one, or that the list has crashed.

use std::time::Duration;

use hyper::StatusCode;

use super::StatefulWorker;
use crate::service::ServiceError;
use crate::sidecar::contract::not_executed;
use crate::sidecar::suspects::Trial;
use crate::state::{RawHandler, TurnError, TurnEvent, TurnInput, TurnMessages};

/// The check may wait behind other requests, and uses up the time of a turn that has finished.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

impl StatefulWorker {
    /// Call this with the response to stream messages. A deploy may just have turned `messages_per_turn` on or off.
    pub(super) async fn refresh_message_form(&self, status: StatusCode) {
        let may_have_misread = self.messages_per_turn().is_some() || !status.is_success();
        if self.is_checked() || !may_have_misread {
            return;
        }

        let connections = self.link.pool.connections_opened();
        let response = Box::pin(self.link.probe(REFRESH_TIMEOUT)).await;

        // The supervisor reports a check that fails.
        let _ = self.adopt(response, connections);
    }

    /// Fails if the worker now expects the other form. It may have responded without seeing any message.
    pub(super) fn check_message_form(&self, messages: &TurnMessages) -> Result<(), TurnError> {
        if messages.is_list() == self.messages_per_turn().is_some() {
            return Ok(());
        }

        Err(TurnError::Failed(not_executed(r#"the worker has added or removed "messages_per_turn" during the turn"#)))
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
