//! Counts the messages that wait for their readers against the admission budget.
//!
//! The listener cannot stop reading when the budget is full, because the server would disconnect it and discard
//! requests without a response. It drops the payload instead, and the reader responds with `overloaded`.

use bytes::Bytes;

use crate::connect::raw::protocol::RawMessage;
use crate::types::{AdmissionBudget, BudgetPermit, OVERLOADED_HEADER, Time};

/// A message in a subscription's buffer.
pub(super) struct BufferedMessage {
    pub(super) message: RawMessage,
    /// The server received the message after this time.
    pub(super) sent_after: Time,
    pub(super) _memory: Option<BudgetPermit>,
}

/// Returns the message, or a marked copy without its content if it does not fit.
pub(super) fn admit(message: RawMessage) -> (RawMessage, Option<BudgetPermit>) {
    let address_bytes = message.subject.len() + message.reply.as_ref().map_or(0, Bytes::len);
    match AdmissionBudget::process().admit_message(address_bytes, message.headers.len() + message.payload.len()) {
        Ok(permit) => (message, Some(permit)),
        Err(permit) => {
            // Copied, because a slice would keep the whole read buffer alive.
            let copy = |bytes: &Bytes| Bytes::copy_from_slice(bytes);
            let subject = copy(&message.subject);
            let reply = message.reply.as_ref().map(copy);
            let headers = format!("NATS/1.0\r\n{OVERLOADED_HEADER}: 1\r\n\r\n").into();

            (RawMessage { subject, reply, headers, payload: Bytes::new() }, Some(permit))
        }
    }
}
