//! Handles the routed requests that other nodes and clients send to this node's own subject.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::entrance::Entrance;
use crate::rpc::envelope::{CallHead, EnvelopeError, ReplyHead, open, seal};
use crate::rpc::server::{Answer, Job, Refusal, plain_message};
use crate::rpc::{Message, OF_COPY, ReadCopies, TOGETHER};
use crate::service::{Form, Request};
use crate::types::Epoch;

impl Entrance {
    /// Handles a routed request. `again` marks a retry, which may already have been executed.
    pub(super) async fn call(&self, message: Message, again: bool) {
        let (head, payload) = match open::<CallHead>(&message.payload) {
            Ok(opened) => opened,
            Err(error) => return self.not_understood(message.reply, &error).await,
        };
        if head.operation == TOGETHER {
            return self.call_together(message.reply, payload, head.trace);
        }
        if let Some(operation) = head.operation.strip_prefix(OF_COPY).map(str::to_owned) {
            return self.read_copy(message.reply, (operation, head, payload)).await;
        }
        let form = head.form();
        if again && head.once.is_none() {
            return self.without_its_name(message.reply, form).await;
        }
        let answer = match (message.reply, form) {
            (Some(reply), Form::Plain) => Answer::Plain(reply),
            (Some(reply), Form::Native) => Answer::Native(reply),
            (None, _) => Answer::Nobody,
        };
        let job = Job::arrived(head, payload, (self.clock.now(), again), answer);
        self.server.dispatch(job).await;
    }

    /// Handles a batch of requests in a separate task, so that those waiting for replication do not block the
    /// subscription.
    fn call_together(&self, reply: Option<String>, payload: Bytes, trace: Option<String>) {
        let Some(subject) = reply else { return };
        let (server, bus, node) = (Arc::clone(&self.server), Arc::clone(&self.bus), self.me.node.clone());
        self.tasks.once(async move {
            let head = ReplyHead::Ok { node, epoch: Epoch::ZERO };
            let sealed = match server.execute_together(&payload, trace).await {
                Ok(answers) => seal(&head, &answers),
                Err(error) => seal(&ReplyHead::NotExecuted(error.to_string()), &[]),
            };
            let message = Message { subject, payload: sealed.unwrap_or_default(), ..Message::default() };
            if let Err(error) = bus.publish(message).await {
                tracing::debug!(%error, "failed to send responses");
            }
        });
    }

    /// Responds to a retry whose request ID cannot be decoded. Its outcome is unknown, since it cannot be deduplicated.
    async fn without_its_name(&self, reply: Option<String>, form: Form) {
        let Some(subject) = reply else { return };
        let reason = format!("node {} could not decode the request ID of this retry", self.me.node);
        self.send(match form {
            Form::Plain => plain_message(subject, Err(Refusal::Unknown(reason))),
            Form::Native => {
                let payload = seal(&ReplyHead::Unknown(reason), &[]).unwrap_or_default();
                Message { subject, payload, ..Message::default() }
            }
        })
        .await;
    }

    /// Reports an undecodable request, perhaps from another version, as not executed. The reason is also put in the
    /// headers, for a plain client whose request was forwarded.
    async fn not_understood(&self, reply: Option<String>, error: &EnvelopeError) {
        self.report_garbled(error);
        let Some(subject) = reply else { return };
        let reason = format!("node {}: {error}", self.me.node);
        let Message { headers, .. } = plain_message(String::new(), Err(Refusal::NotExecuted(reason.clone())));
        let payload = seal(&ReplyHead::NotExecuted(reason), &[]).unwrap_or_default();
        self.send(Message { subject, payload, headers, ..Message::default() }).await;
    }

    pub(super) fn report_garbled(&self, error: &EnvelopeError) {
        // Throttled, because any publisher can trigger this.
        if let Some(held_back) = self.garbled.pass(self.clock.now()) {
            tracing::warn!(%error, held_back, "cannot decode a message from another node");
        }
    }

    /// Serves a read from the local replica, either because the owner does not respond or to spread load.
    async fn read_copy(&self, reply: Option<String>, (operation, head, payload): (String, CallHead, Bytes)) {
        let Some(subject) = reply else { return };
        let remaining = Duration::from_millis(u64::from(head.remaining_ms));
        let form = head.form();
        let request = Request { operation, key: head.key.into(), payload, form, remaining, once: None };
        let sealed = match self.reads.read(head.partition, &request) {
            Ok(answer) => {
                let head = ReplyHead::Ok { node: self.me.node.clone(), epoch: Epoch::ZERO };
                seal(&head, &answer.sealed())
            }
            Err(error) => seal(&ReplyHead::Service(error), &[]),
        };
        self.send(Message { subject, payload: sealed.unwrap_or_default(), ..Message::default() }).await;
    }
}
