//! Decides which reply subjects get no response.
//!
//! Most responses are made harmless by headers (`connect::RESPONSE_MARKS`). The subjects here have receivers that
//! ignore those headers: the NATS server, and clients that watch changes.

use super::reply_relay::is_relay_subject;
use super::subject::Intent;
use crate::connect::is_standard_inbox;

/// Whether a request that arrived on `request_subject` may get its response on `reply`. If not, it is handled like a
/// request without a reply subject.
pub(in crate::rpc) fn is_allowed(request_subject: &str, reply: &str) -> bool {
    if is_standard_inbox(reply) {
        return true;
    }

    if is_relay_subject(reply) {
        // Only a request on a node's subject of the same ring can have been forwarded.
        return request_subject.split('.').take(2).eq(reply.split('.').take(2));
    }

    !is_reserved(reply)
}

/// Whether a response may be relayed to `client`. The server has not checked that subject, which arrived encoded.
pub(crate) fn is_allowed_for_relay(client: &str) -> bool {
    let is_well_formed = !client.is_empty() && !client.contains([' ', '\t', '\r', '\n']);
    is_well_formed && !is_relay_subject(client) && (is_standard_inbox(client) || !is_reserved(client))
}

/// Whether a ring uses `subject` for anything other than the requests of plain clients.
pub(in crate::rpc) fn is_internal(subject: &str) -> bool {
    matches!(subject.split('.').nth(1), Some("node" | "changes" | "watch" | "dev"))
}

fn is_reserved(subject: &str) -> bool {
    if subject.starts_with('$') {
        return true;
    }

    let mut tokens = subject.splitn(5, '.');
    match tokens.nth(1) {
        Some("node") => tokens.nth(2).and_then(Intent::parse).is_some(),
        Some("changes") => tokens.count() == 1,
        _ => false,
    }
}
