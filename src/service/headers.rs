//! The headers that travel between a caller and a worker, through the ring.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ServiceError;

/// They travel in the head of a message, which has 64 KiB.
const CALLER_HEADERS_MAX_BYTES: usize = 16 * 1024;

/// The headers of a call that the ring forwards to the handler, by their names in lower case.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct CallerHeaders(pub(crate) BTreeMap<String, String>);

impl CallerHeaders {
    /// Selects the headers that `names` lists, in any case. Repeated values are joined by commas.
    pub(crate) fn select<'a>(names: &[String], headers: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut selected = BTreeMap::<String, String>::new();
        let is_listed = |name: &str| names.iter().any(|listed| listed.eq_ignore_ascii_case(name));

        for (name, value) in headers.filter(|(name, _)| is_listed(name)) {
            let entry = selected.entry(name.to_ascii_lowercase());

            entry.and_modify(|values| values.extend([", ", value])).or_insert_with(|| value.to_owned());
        }

        Self(selected)
    }

    pub(crate) fn of_nats(names: &[String], headers: &[(String, String)]) -> Self {
        Self::select(names, headers.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// An owner selects again, so that no caller can set a header that the worker trusts to come from its sidecar.
    #[cfg(feature = "cli")]
    pub(crate) fn only(&self, names: &[String]) -> Self {
        Self::select(names, self.0.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// One line of JSON, without tabs.
    pub(crate) fn encode(&self) -> String {
        serde_json::to_string(&self.0).unwrap_or_default()
    }

    pub(crate) fn decode(text: &str) -> Result<Self, ServiceError> {
        if text.len() > CALLER_HEADERS_MAX_BYTES {
            let size = text.len();
            let reason =
                format!("the forwarded headers have {size} bytes, over the limit of {CALLER_HEADERS_MAX_BYTES}");
            return Err(ServiceError::bad_request(reason));
        }

        let headers = serde_json::from_str(text).map(Self);
        headers.map_err(|_| ServiceError::bad_request("the forwarded headers are malformed"))
    }
}

/// The status and headers of a worker's response that reach the caller.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ResponseHead {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
}

impl ResponseHead {
    /// The headers for a plain NATS client, whose library recognises a failure by those of the service API.
    pub(crate) fn into_nats_headers(mut self) -> Vec<(String, String)> {
        if !(200..300).contains(&self.status) {
            self.headers.push(("Nats-Service-Error".to_owned(), format!("the worker responded with {}", self.status)));
            self.headers.push(("Nats-Service-Error-Code".to_owned(), self.status.to_string()));
        }

        self.headers
    }
}
