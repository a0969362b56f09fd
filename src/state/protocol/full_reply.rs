//! A reply with a worker's status and headers, and the form of a call that takes one.
//!
//! A full reply is recorded like any other reply, so a retry gets all of it, from any owner. The ring's messages have
//! no headers, so a call carries its caller's headers in a parameter of the operation. A call with that parameter, or
//! from a plain client, takes a full reply. Any other gets only the body, or the rejection.
//!
//! Replies are stored, and both forms pass between releases, so these bytes must not change:
//!
//! ```text
//! operation = name [ HEADERS_PARAMETER headers ]
//! reply     = body | REPLY_PREFIX envelope((head, rejection), body)
//! ```
//!
//! The two kinds of reply cannot be confused, because `FullReply::escape` wraps a body that starts with the prefix.

use bytes::Bytes;

use crate::rpc::envelope;
use crate::service::{CallerHeaders, Form, Request, ResponseHead, ServiceError};
use crate::types::ErrorCode;

/// Starts a full reply. The random part makes it unlikely that a handler's body needs escaping.
const REPLY_PREFIX: &[u8] = b"\0nats-ring reply 5e0b7c41a9d34f62\n";
const HEADERS_PARAMETER: &str = ";headers=";

pub(crate) struct FullReply {
    pub(crate) head: ResponseHead,
    /// The error for a caller that takes no status. `None` for a success.
    pub(crate) rejection: Option<ServiceError>,
    pub(crate) body: Bytes,
}

impl FullReply {
    pub(crate) fn encode(&self) -> Result<Bytes, ServiceError> {
        let sealed = envelope::seal(&(&self.head, &self.rejection), &self.body).map_err(|error| {
            ServiceError::nothing_changed(ErrorCode::Internal, format!("cannot record the worker's headers: {error}"))
        })?;

        Ok([REPLY_PREFIX, &sealed].concat().into())
    }

    /// `None` for a reply that is only a body.
    pub(crate) fn decode(reply: &Bytes) -> Option<Self> {
        let sealed = reply.slice_ref(reply.strip_prefix(REPLY_PREFIX)?);
        let ((head, rejection), body) = envelope::open(&sealed).ok()?;

        Some(Self { head, rejection, body })
    }

    /// The rejection that a recorded reply stands for, if any.
    pub(in crate::state) fn rejection_in(reply: &[u8]) -> Option<ServiceError> {
        // Most replies are only a body, and need no copy.
        if !reply.starts_with(REPLY_PREFIX) {
            return None;
        }

        Self::decode(&Bytes::copy_from_slice(reply))?.rejection
    }

    /// Wraps a handler's reply if it could be taken for a full reply.
    pub(in crate::state) fn escape(body: Bytes) -> Result<Bytes, ServiceError> {
        if !body.starts_with(REPLY_PREFIX) {
            return Ok(body);
        }

        Self { head: ResponseHead { status: 200, headers: Vec::new() }, rejection: None, body }.encode()
    }
}

/// The operation of a call that has these headers, and takes a full reply.
pub(crate) fn with_headers(operation: &str, headers: &CallerHeaders) -> String {
    [operation, HEADERS_PARAMETER, &headers.encode()].concat()
}

/// The operation's name, and its encoded headers.
pub(in crate::state) fn split_headers(operation: &str) -> (&str, Option<&str>) {
    match operation.split_once(HEADERS_PARAMETER) {
        Some((name, headers)) => (name, Some(headers)),
        None => (operation, None),
    }
}

/// The properties of a call that its operation's parameter carries.
pub(in crate::state) struct CallerDetails {
    pub(in crate::state) headers: CallerHeaders,
    pub(in crate::state) takes_full_reply: bool,
}

impl CallerDetails {
    /// Leaves only the name in the request's operation.
    pub(in crate::state) fn take_from(request: &mut Request) -> Result<Self, ServiceError> {
        let (name, encoded) = split_headers(&request.operation);
        let takes_full_reply = encoded.is_some() || request.form == Form::Plain;
        let headers = encoded.map(CallerHeaders::decode).transpose()?.unwrap_or_default();

        request.operation.truncate(name.len());
        Ok(Self { headers, takes_full_reply })
    }
}

/// The outcome for a caller that takes no full reply.
pub(in crate::state) fn bare_outcome(reply: Bytes) -> Result<Bytes, ServiceError> {
    match FullReply::decode(&reply) {
        Some(FullReply { rejection: Some(rejection), .. }) => Err(rejection),
        Some(FullReply { body, .. }) => Ok(body),
        None => Ok(reply),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_handlers_reply_stays_the_same_even_if_it_looks_like_a_full_reply() {
        let head = ResponseHead { status: 402, headers: Vec::new() };
        let rejection = ServiceError::bad_request("no funds");
        let full = FullReply { head, rejection: Some(rejection.clone()), body: "body".into() }.encode().unwrap();

        assert_eq!(bare_outcome(full.clone()), Err(rejection.clone()));
        assert_eq!(FullReply::rejection_in(&full), Some(rejection));

        for body in [full, Bytes::from_static(REPLY_PREFIX), "1".into(), Bytes::new()] {
            assert_eq!(FullReply::escape(body.clone()).and_then(bare_outcome), Ok(body));
        }
    }
}
