//! Handles the routed requests that other nodes and clients send to this node's own subject.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::entrance::Ingress;
use crate::rpc::envelope::{CallHead, EnvelopeError, ReplyHead, open, seal};
use crate::rpc::server::{Answer, Job, Refusal, plain_message};
use crate::rpc::{BATCH_OPERATION, LocalReplicaReader, Message, REPLICA_READ_PREFIX};
use crate::service::{Form, Request};
use crate::types::Epoch;

impl Ingress {
    /// Handles a routed request. `is_retry` marks a retry, which may already have been executed.
    pub(super) async fn call(&self, message: Message, is_retry: bool) {
        let (head, payload) = match open::<CallHead>(&message.payload) {
            Ok(opened) => opened,
            Err(error) => return self.reject_undecodable(message.reply, &error).await,
        };
        if head.operation == BATCH_OPERATION {
            return self.call_batch(message.reply, payload, head.trace);
        }
        if let Some(operation) = head.operation.strip_prefix(REPLICA_READ_PREFIX).map(str::to_owned) {
            return self.read_replica(message.reply, (operation, head, payload)).await;
        }
        let form = head.form();
        if is_retry && head.once.is_none() {
            return self.reject_retry_without_id(message.reply, form).await;
        }
        let answer = match (message.reply, form) {
            (Some(reply), Form::Plain) => Answer::Plain(reply),
            (Some(reply), Form::Native) => Answer::Native(reply),
            (None, _) => Answer::Nobody,
        };
        let job = Job::arrived(head, payload, (self.clock.now(), is_retry), answer);
        self.server.dispatch(job).await;
    }

    /// Handles a batch of requests in a separate task, so that those waiting for replication do not block the
    /// subscription.
    fn call_batch(&self, reply: Option<String>, payload: Bytes, trace: Option<String>) {
        let Some(subject) = reply else { return };
        let (server, bus, node) = (Arc::clone(&self.server), Arc::clone(&self.bus), self.me.node.clone());
        self.tasks.spawn(async move {
            let head = ReplyHead::Ok { node, epoch: Epoch::ZERO };
            let sealed = match server.execute_batch(&payload, trace).await {
                Ok(responses) => seal(&head, &responses),
                Err(error) => seal(&ReplyHead::NotExecuted(error.to_string()), &[]),
            };
            let message = Message { subject, payload: sealed.unwrap_or_default(), ..Message::default() };
            if let Err(error) = bus.publish(message).await {
                tracing::debug!(%error, "failed to send responses");
            }
        });
    }

    /// Responds to a retry whose request ID cannot be decoded. Its outcome is unknown, since it cannot be deduplicated.
    async fn reject_retry_without_id(&self, reply: Option<String>, form: Form) {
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
    async fn reject_undecodable(&self, reply: Option<String>, error: &EnvelopeError) {
        self.log_undecodable(error);
        let Some(subject) = reply else { return };
        let reason = format!("node {}: {error}", self.me.node);
        let Message { headers, .. } = plain_message(String::new(), Err(Refusal::NotExecuted(reason.clone())));
        let payload = seal(&ReplyHead::NotExecuted(reason), &[]).unwrap_or_default();
        self.send(Message { subject, payload, headers, ..Message::default() }).await;
    }

    pub(super) fn log_undecodable(&self, error: &EnvelopeError) {
        // Throttled, because any publisher can trigger this.
        if let Some(held_back) = self.malformed_throttle.pass(self.clock.now()) {
            tracing::warn!(%error, held_back, "cannot decode a message from another node");
        }
    }

    /// Serves a read from the local replica, either because the owner does not respond or to spread load.
    async fn read_replica(&self, reply: Option<String>, (operation, head, payload): (String, CallHead, Bytes)) {
        let Some(subject) = reply else { return };
        let remaining = Duration::from_millis(u64::from(head.remaining_ms));
        let form = head.form();
        let request = Request { operation, key: head.key.into(), payload, form, remaining, once: None };
        let sealed = match self.reads.read(head.partition, &request) {
            Ok(response) => {
                let head = ReplyHead::Ok { node: self.me.node.clone(), epoch: Epoch::ZERO };
                seal(&head, &response.sealed())
            }
            Err(error) => seal(&ReplyHead::Service(error), &[]),
        };
        self.send(Message { subject, payload: sealed.unwrap_or_default(), ..Message::default() }).await;
    }
}
