//! The settings that shape a sidecar's calls to its worker.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::Duration;

use hyper::{HeaderMap, StatusCode};
use xxhash_rust::xxh3::xxh3_64;

use super::body_label::BodyLabel;
use crate::service::{CallerHeaders, ResponseHead, ServiceError};

/// Tells a status that is the worker's from one that is the ring's.
const STATUS_HEADER: &str = "Ring-Status";

#[derive(Debug, Clone, Copy)]
pub(crate) struct CallLimits {
    /// Each call in flight takes one connection to the worker.
    pub(crate) max_calls: usize,
    pub(crate) calls_per_key: NonZeroUsize,
    /// How long the owner waits for its worker.
    pub(crate) timeout: Duration,
    /// How long an HTTP caller waits, which has no way to choose that itself.
    pub(crate) http_timeout: Duration,
}

/// The parts of calls and responses that pass between callers and the worker unchanged.
#[derive(Debug, Clone)]
pub(crate) struct Passthrough {
    /// Whether callers get any status with its body, instead of 200 or one of the ring's errors.
    pub(crate) status: bool,
    /// Spelt as the user gave them, because NATS headers are case-sensitive.
    pub(crate) headers: Vec<String>,
    /// The names of the callers' headers that reach the worker.
    pub(crate) caller_headers: Vec<String>,
    /// Whether declared content types count. If not, the worker gets opaque bodies.
    pub(crate) content_types: bool,
}

impl Passthrough {
    /// Whether callers get more of a response than its body.
    pub(crate) fn has_response_head(&self) -> bool {
        self.status || !self.headers.is_empty()
    }

    /// A hash that is the same for all nodes that pass on the same parts. Later releases must compute the same.
    pub(crate) fn settings_hash(&self) -> u64 {
        let sorted = |names: &[String]| {
            let names = BTreeSet::from_iter(names.iter().map(|name| name.to_ascii_lowercase()));
            Vec::from_iter(names).join(",")
        };

        let text = format!("{} {} {}", self.status, sorted(&self.headers), sorted(&self.caller_headers));
        xxh3_64(text.as_bytes())
    }

    pub(crate) fn select_caller_headers(&self, headers: &HeaderMap) -> Result<CallerHeaders, ServiceError> {
        let is_forwarded = |name: &str| self.caller_headers.iter().any(|listed| listed.eq_ignore_ascii_case(name));
        let mut forwarded = Vec::new();

        for (name, value) in headers.iter().filter(|(name, _)| is_forwarded(name.as_str())) {
            let text = str::from_utf8(value.as_bytes()).map_err(|_| {
                ServiceError::bad_request(format!("header {name} is not UTF-8: percent-encode its value"))
            })?;
            forwarded.push((name.as_str(), text));
        }

        Ok(CallerHeaders::select(&self.caller_headers, forwarded.into_iter()))
    }

    /// Adds the parts of the worker's response that callers get.
    ///
    /// # Errors
    /// The reason that a header cannot be passed on.
    pub(super) fn add_to(
        &self,
        head: &mut ResponseHead,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> Result<(), String> {
        if self.status {
            head.status = status.as_u16();
            head.headers.push((STATUS_HEADER.to_owned(), status.as_str().to_owned()));
        }

        for name in &self.headers {
            for value in headers.get_all(name) {
                let text = str::from_utf8(value.as_bytes())
                    .map_err(|_| format!("the worker's header {name} is not UTF-8: percent-encode its value"))?;
                head.headers.push((name.clone(), text.to_owned()));
            }
        }

        Ok(())
    }

    pub(super) fn request_label(&self, declared: BodyLabel) -> BodyLabel {
        if self.content_types { declared } else { BodyLabel::opaque() }
    }

    pub(super) fn response_label(&self, headers: &HeaderMap) -> BodyLabel {
        if self.content_types { BodyLabel::of_http(headers) } else { BodyLabel::default() }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use hyper::header::{HeaderValue, LOCATION};

    use super::*;

    fn passing_location() -> Passthrough {
        let names = vec!["Location".to_owned()];

        Passthrough { status: false, headers: names.clone(), caller_headers: names, content_types: true }
    }

    fn location(value: &[u8]) -> HeaderMap {
        HeaderMap::from_iter([(LOCATION, HeaderValue::from_bytes(value).unwrap())])
    }

    #[test]
    fn a_header_of_the_caller_is_forwarded_only_if_it_is_utf_8() {
        let select = |value: &[u8]| passing_location().select_caller_headers(&location(value));

        assert_eq!(select("/José".as_bytes()).unwrap().0["location"], "/José");
        assert_eq!(select(b"/Jos\xe9").unwrap_err().code, "bad_request");
    }

    #[test]
    fn a_header_of_the_worker_is_passed_on_only_if_it_is_utf_8() {
        let pass = |value: &[u8]| {
            let mut head = ResponseHead { status: 200, headers: Vec::new() };

            passing_location().add_to(&mut head, StatusCode::OK, &location(value)).map(|()| head.headers)
        };

        assert_eq!(pass("/José".as_bytes()), Ok(vec![("Location".to_owned(), "/José".to_owned())]));
        assert!(pass(b"/Jos\xe9").is_err_and(|reason| reason.contains("Location is not UTF-8")));
    }
}
