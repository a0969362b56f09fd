//! The messages between a sidecar and its worker. Does no I/O.

use std::fmt;
use std::str::FromStr;

use hyper::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HOST, HeaderName, HeaderValue, RETRY_AFTER, TRANSFER_ENCODING};
use hyper::http::request::Builder;
use hyper::{HeaderMap, Method, Response, StatusCode, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::any_value;
use crate::service::{Grant, ServiceError};
use crate::types::{ErrorCode, RingName, parse_json};

/// The response header that identifies one run of the worker.
const INSTANCE_HEADER: HeaderName = HeaderName::from_static("ring-instance");
const PARTITION_HEADER: HeaderName = HeaderName::from_static("ring-partition");
const EPOCH_HEADER: HeaderName = HeaderName::from_static("ring-epoch");
const TOKEN_HEADER: HeaderName = HeaderName::from_static("ring-token");
pub(super) const KEY_HEADER: HeaderName = HeaderName::from_static("ring-key");
/// Enough for any request, so that its header map never grows.
const HEADERS_MAX: usize = 16;
pub(super) const OPERATIONS_MAX: usize = 64;
/// The ring uses these as the second token of its own subjects.
const RESERVED_OPERATIONS: [&str; 8] = ["alerts", "journal", "key", "node", "owner", "p", "ring", "stats"];
const ERROR_MAX_CHARS: usize = 500;
const ERROR_PAGE_MAX_BYTES: usize = 16 * 1024;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');

/// The value of `--worker`.
#[derive(Debug, Clone)]
pub(crate) struct WorkerUrl {
    /// Without a trailing slash.
    base: String,
    authority: HeaderValue,
    pub(super) parsed: Uri,
    pub(super) host: String,
    pub(super) port: u16,
}

impl WorkerUrl {
    /// Begins a request for a path below this URL.
    pub(super) fn request(&self, method: Method, path: &str) -> Builder {
        let mut request = Builder::new().method(method).uri([self.parsed.path().trim_end_matches('/'), path].concat());
        if let Some(headers) = request.headers_mut() {
            *headers = HeaderMap::with_capacity(HEADERS_MAX);
        }

        // Without `Accept-Encoding`, a server may compress its response.
        request.header(HOST, &self.authority).header(ACCEPT_ENCODING, HeaderValue::from_static("identity"))
    }
}

impl FromStr for WorkerUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let url: Uri = text.parse().ok()?;
            if url.scheme_str() != Some("http") || text.contains(['?', '#', '@']) {
                return None;
            }

            let authority = url.authority()?;
            let port = if authority.as_str() == authority.host() { 80 } else { authority.port_u16()? };
            let host = authority.host().trim_matches(['[', ']']).to_owned();
            let base = text.trim_end_matches('/').to_owned();
            let authority = authority.as_str().parse().ok()?;

            (port > 0 && !host.is_empty()).then_some(Self { base, authority, parsed: url, host, port })
        };

        parse().ok_or("expected a URL such as http://127.0.0.1:9000")
    }
}

impl fmt::Display for WorkerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.base)
    }
}

/// An optional endpoint of the worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum WorkerHook {
    Own,
    Release,
    Snapshot,
    Restore,
    Discard,
    Message,
}

impl WorkerHook {
    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Own => "/own",
            Self::Release => "/release",
            Self::Snapshot => "/snapshot",
            Self::Restore => "/restore",
            Self::Discard => "/discard",
            Self::Message => "/message",
        }
    }
}

/// The body of the response to `GET /health`.
#[derive(Debug, Deserialize)]
pub(super) struct WorkerDescription {
    #[serde(default)]
    pub(super) operations: Vec<String>,
    pub(super) hooks: Vec<WorkerHook>,
    /// Checked only if the node consumes.
    #[serde(default, deserialize_with = "any_value")]
    pub(super) batch: Value,
    /// Only for a stateful worker.
    #[serde(default, deserialize_with = "any_value")]
    messages_per_turn: Value,
}

impl WorkerDescription {
    pub(super) fn parse(body: &[u8], consumes: bool) -> Result<Self, String> {
        let mut parsed: Self = parse_json(body).map_err(|error| {
            format!(
                r#"expected JSON such as {{"operations":["add"],"hooks":["own","release"]}}: {:.200}"#,
                error.to_string()
            )
        })?;

        parsed.operations.sort();
        parsed.operations.dedup();

        check_operations(&parsed.operations)?;

        let has = |hook| parsed.hooks.contains(&hook);
        Err(if has(WorkerHook::Snapshot) != has(WorkerHook::Restore) {
            r#""hooks" must list both "snapshot" and "restore", or neither"#.to_owned()
        } else if consumes && !has(WorkerHook::Message) {
            r#"--consume needs "message" in "hooks""#.to_owned()
        } else if consumes && !parsed.messages_per_turn.is_null() {
            r#""messages_per_turn" needs --state; add that flag, or use "batch" instead"#.to_owned()
        } else {
            return Ok(parsed);
        })
    }
}

/// Checks the operations that a worker lists.
pub(super) fn check_operations(operations: &[String]) -> Result<(), String> {
    // Like a ring's name, an operation is a token of NATS subjects.
    let is_invalid = |name: &&String| RingName::new(name).is_err() || RESERVED_OPERATIONS.contains(&name.as_str());

    if let Some(name) = operations.iter().find(is_invalid) {
        let reserved = RESERVED_OPERATIONS.join(", ");
        return Err(format!(
            "invalid operation '{name:.70}': use up to 64 letters, digits, '-' and '_', and none of {reserved}"
        ));
    }

    if operations.len() > OPERATIONS_MAX {
        return Err(format!("it lists more than {OPERATIONS_MAX} operations"));
    }

    Ok(())
}

pub(super) fn instance_id(response: &HeaderMap) -> Option<&[u8]> {
    response.get(INSTANCE_HEADER).map(|id| id.as_bytes()).filter(|id| !id.is_empty())
}

/// Whether only the end of the connection marks the end of the body, so that a crash truncates it unnoticed.
pub(super) fn is_close_delimited<B>(response: &Response<B>) -> bool {
    let has = |name| response.headers().contains_key(name);
    !has(CONTENT_LENGTH) && !has(TRANSFER_ENCODING) && response.status() != StatusCode::NO_CONTENT
}

/// Makes any bytes safe in a header.
pub(super) fn escape(bytes: impl AsRef<[u8]>) -> String {
    percent_encode(bytes.as_ref(), ESCAPED).collect()
}

pub(super) fn grant_json(grant: &Grant) -> Value {
    json!({ "partition": grant.partition, "epoch": grant.epoch(), "token": grant.token.to_string() })
}

pub(super) fn with_grant(request: Builder, grant: &Grant) -> Builder {
    request
        .header(PARTITION_HEADER, grant.partition.get())
        .header(EPOCH_HEADER, grant.epoch().get())
        .header(TOKEN_HEADER, grant.token.to_string())
}

pub(super) fn not_executed(reason: &str) -> ServiceError {
    ServiceError::safe_to_retry(reason)
}

pub(super) fn outcome_unknown(reason: &str) -> ServiceError {
    ServiceError::outcome_unknown(format!("{reason}; the worker may have executed the request"))
}

/// The error that a response other than 2xx stands for.
pub(super) fn response_error(status: StatusCode, headers: &HeaderMap, body: &[u8]) -> ServiceError {
    let code = match status.as_u16() {
        404 => ErrorCode::NotFound,
        409 | 412 => ErrorCode::PreconditionFailed,
        413 => ErrorCode::TooLarge,
        429 => ErrorCode::Overloaded,
        503 => ErrorCode::Unavailable,
        400..500 => ErrorCode::BadRequest,
        _ => ErrorCode::Internal,
    };

    let text = String::from_utf8_lossy(&body[..body.len().min(ERROR_PAGE_MAX_BYTES)]);
    let page_text = html_text(&text);
    let kind = if page_text.is_some() { " and an HTML page" } else { "" };

    let text: String = page_text.as_deref().unwrap_or(&text).trim().chars().take(ERROR_MAX_CHARS).collect();
    let separator = if text.is_empty() { "" } else { ": " };
    let text = text.replace(char::is_control, " ");

    let retry_after = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    let mut error = ServiceError::worker_status(code, status.as_u16(), retry_after);

    error.message.extend([kind, separator, &text]);
    error
}

/// The words of an HTML document, such as a framework's error page. `None` for any other text.
fn html_text(text: &str) -> Option<String> {
    let start = text.trim_start().chars().take(20).collect::<String>().to_ascii_lowercase();
    if !start.starts_with("<!doctype html") && !start.starts_with("<html") {
        return None;
    }

    let elements = text.split('<').filter_map(|element| element.split_once('>'));
    let is_shown = |tag: &str| !["title", "style", "script"].iter().any(|hidden| tag.starts_with(hidden));
    let shown = Vec::from_iter(elements.filter(|(tag, _)| is_shown(tag)).map(|(_, content)| content));
    let entities = [
        ("&nbsp;", " "),
        ("&#39;", "'"),
        ("&#34;", "\""),
        ("&quot;", "\""),
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&amp;", "&"),
    ];
    let words = entities.iter().fold(shown.join(" "), |text, (entity, character)| text.replace(entity, character));

    Some(Vec::from_iter(words.split_whitespace()).join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_worker_url_is_plain_http_with_an_optional_path() {
        let url: WorkerUrl = "http://[::1]:9000/ring/".parse().unwrap();
        assert_eq!((&*url.base, &*url.host, url.port), ("http://[::1]:9000/ring", "::1", 9000));

        let request = url.request(Method::GET, "/health").body(()).unwrap();
        assert!(request.uri() == "/ring/health" && request.headers()[HOST] == "[::1]:9000");

        for text in [
            "",
            "9000",
            "localhost:9000",
            "https://a",
            "http://:1",
            "http://a:0",
            "http://a:99999",
            "http://u@a",
            "http://a?b",
        ] {
            assert!(text.parse::<WorkerUrl>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_invalid_description_is_rejected_with_its_cause() {
        for (body, cause) in [
            ("ok", "expected JSON such as"),
            ("{}", "missing field `hooks`"),
            (r#"{"hooks":["snapshots"]}"#, "unknown variant `snapshots`"),
            (r#"{"hooks":["snapshot"]}"#, "or neither"),
            (r#"{"hooks":[],"operations":["a.b"]}"#, "invalid operation 'a.b'"),
            (r#"{"hooks":[],"operations":["stats"]}"#, "invalid operation 'stats'"),
            (r#"{"hooks":[]}"#, "--consume needs"),
            (r#"{"hooks":["message"],"messages_per_turn":9}"#, "needs --state"),
        ] {
            let error = WorkerDescription::parse(body.as_bytes(), true).unwrap_err();
            assert!(error.contains(cause), "{body}: {error}");
        }
    }
}
