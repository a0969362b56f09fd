//! Finds streams that capture the ring's subjects, and so reply to requests in place of the nodes.
//!
//! A stream with `no_ack` does not reply, and is ignored. A stream that archives all subjects must have that setting.

use async_nats::jetstream::context::Context;
use async_nats::jetstream::response::Response;
use serde::{Deserialize, Serialize};

use crate::connect::Connection;
use crate::coord::store::{AnsweringStream, StoreError};

const NAMES_API: &str = "STREAM.NAMES";

#[derive(Serialize)]
struct NamesRequest {
    subject: String,
}

#[derive(Deserialize)]
struct StreamNames {
    streams: Option<Vec<String>>,
}

/// Finds a stream that captures any of `subjects` and replies. Their shared first token is the ring's name.
pub(super) async fn find_capturing(
    connection: &Connection,
    jetstream: &Context,
    subjects: &[String],
) -> Result<Option<AnsweringStream>, StoreError> {
    let Some((ring, _)) = subjects.first().and_then(|subject| subject.split_once('.')) else { return Ok(None) };

    let request = NamesRequest { subject: format!("{ring}.>") };
    let response: Response<StreamNames> = tokio::select! {
        // Look for an earlier denial first, so that a denied request is not sent again: both the server and this
        // process log every violation.
        biased;
        () = connection.wait_for_denial(NAMES_API) => {
            return Err(StoreError(format!("this NATS user is not permitted to list streams ($JS.API.{NAMES_API})")));
        }
        response = jetstream.request(NAMES_API, &request) => {
            response.map_err(|error| StoreError(format!("cannot list streams for '{}': {error}", request.subject)))?
        }
    };

    let Response::Ok(StreamNames { streams }) = response else { return Ok(None) };

    for name in streams.into_iter().flatten() {
        // A stream that this user may not inspect is reported later, when it replies to a request.
        let Ok(stream) = jetstream.get_stream(&name).await else { continue };

        let config = &stream.cached_info().config;
        let overlaps_ring = |captured: &&String| subjects.iter().any(|subject| overlap(captured, subject));
        if let Some(subject) = config.subjects.iter().find(overlaps_ring)
            && !config.no_ack
        {
            return Ok(Some(AnsweringStream { name, subject: subject.clone() }));
        }
    }

    Ok(None)
}

/// Whether any subject matches both patterns.
pub(crate) fn overlap(left: &str, right: &str) -> bool {
    let mut left = left.split('.');
    let mut right = right.split('.');
    loop {
        match (left.next(), right.next()) {
            (Some(">"), Some(_)) | (Some(_), Some(">")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || a == "*" || b == "*" => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_overlap_if_a_subject_matches_both() {
        for (left, right) in
            [("a.>", "a.get"), ("*.get", "a.get"), ("a.get", "a.get"), (">", "a.key.>"), ("a.*.x", "a.key.>")]
        {
            assert!(overlap(left, right) && overlap(right, left), "{left} {right}");
        }

        for (left, right) in [("a.new", "a.get"), ("a", "a.>"), ("a.*", "a.key.>"), ("b.>", "a.>"), ("a.*", "a.b.c")] {
            assert!(!overlap(left, right) && !overlap(right, left), "{left} {right}");
        }
    }
}
