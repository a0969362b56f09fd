//! Classifies a request's headers in one pass, so that a handler parses only the options that are present.

use std::ops::BitOr;

use axum::http::header::{
    ACCEPT, ACCEPT_ENCODING, AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HOST, USER_AGENT,
};
use axum::http::{HeaderMap, HeaderName, Uri};

/// Non-standard request header: the consistency level.
pub(super) const CONSISTENCY: &str = "consistency";
/// The name that NATS clients use for [`CONSISTENCY`].
pub(super) const NATS_CONSISTENCY: &str = "nats-ring-consistency";
pub(super) const IDEMPOTENCY_KEY: &str = "idempotency-key";
/// The name that NATS clients use for [`IDEMPOTENCY_KEY`].
pub(super) const NATS_REQUEST_ID: &str = "nats-ring-request-id";
/// Non-standard request header: the read preference.
pub(super) const READ_FROM: &str = "read-from";

/// A set of kinds of request headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::http) struct HeaderKinds(u8);

impl HeaderKinds {
    /// The usual headers of clients, proxies and tracers, none of which is an option or resembles one.
    pub(super) const NONE: Self = Self(0);
    pub(in crate::http) const CONDITION: Self = Self(1);
    pub(in crate::http) const CONSISTENCY: Self = Self(1 << 1);
    pub(in crate::http) const REQUEST_ID: Self = Self(1 << 2);
    /// The TTL of a write, or the read preference of a read.
    pub(in crate::http) const FRESHNESS: Self = Self(1 << 3);
    /// Any name that may be a reason to reject the request, such as `Origin`, `Cache-Tag` or a misspelled option.
    pub(in crate::http) const OTHER: Self = Self(1 << 4);
    const ALL: Self = Self(u8::MAX);

    /// A query string can stand in for any kind of header.
    #[inline]
    pub(in crate::http) fn of_request(uri: &Uri, headers: &HeaderMap) -> Self {
        if uri.query().is_some() { Self::ALL } else { Self::of(headers) }
    }

    pub(in crate::http) fn of(headers: &HeaderMap) -> Self {
        headers.keys().map(Self::of_name).fold(Self::NONE, BitOr::bitor)
    }

    #[inline]
    pub(super) fn of_name(name: &HeaderName) -> Self {
        // Standard names compare as numbers.
        match *name {
            HOST | CONTENT_LENGTH | CONTENT_TYPE | USER_AGENT | ACCEPT | ACCEPT_ENCODING | CONNECTION
            | AUTHORIZATION => Self::NONE,
            _ => Self::of_text(name.as_str()),
        }
    }

    fn of_text(name: &str) -> Self {
        match name {
            "traceparent" | "tracestate" | "baggage" | "x-request-id" | "x-forwarded-for" | "x-forwarded-host"
            | "x-forwarded-proto" | "x-real-ip" | "accept-language" => Self::NONE,
            "if-match" | "if-none-match" => Self::CONDITION,
            CONSISTENCY | NATS_CONSISTENCY => Self::CONSISTENCY,
            IDEMPOTENCY_KEY | NATS_REQUEST_ID => Self::REQUEST_ID,
            "cache-control" | READ_FROM => Self::FRESHNESS,
            _ => Self::OTHER,
        }
    }

    /// Whether the set has at least one of `kinds`.
    pub(in crate::http) fn has(self, kinds: Self) -> bool {
        self.0 & kinds.0 != 0
    }
}

impl BitOr for HeaderKinds {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cache::fields::FIELDS;

    #[test]
    fn no_header_of_a_field_is_ignored() {
        for header in FIELDS.iter().flat_map(|field| field.headers) {
            assert_ne!(HeaderKinds::of_name(&header.parse().unwrap()), HeaderKinds::NONE, "{header}");
        }
    }

    #[test]
    fn a_known_header_does_not_hide_one_that_needs_a_check() {
        for name in ["origin", "sec-fetch-site", "cache-tag", "content-range", "content-encoding", "consistancy"] {
            let mut headers = HeaderMap::new();
            headers.insert("traceparent", 0.into());
            headers.insert(IDEMPOTENCY_KEY, 0.into());
            assert_eq!(HeaderKinds::of(&headers), HeaderKinds::REQUEST_ID);

            headers.insert(name, 0.into());
            assert_eq!(HeaderKinds::of(&headers), HeaderKinds::REQUEST_ID | HeaderKinds::OTHER, "{name}");
        }
    }
}
