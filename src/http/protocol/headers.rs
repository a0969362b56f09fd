//! Converts between HTTP headers (RFC 9110, RFC 9111) and cache types: entity tags, preconditions, TTLs and content
//! types.

use core::fmt::NumBuffer;
use std::sync::LazyLock;
use std::time::Duration;

use axum::http::header::{
    ACCEPT_ENCODING, AGE, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    HeaderName, IF_MATCH, IF_NONE_MATCH, TRANSFER_ENCODING, VARY, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use bytes::Bytes;

use super::error::ApiError;
use super::header_kinds::{CONSISTENCY, HeaderKinds, IDEMPOTENCY_KEY, NATS_CONSISTENCY, NATS_REQUEST_ID, READ_FROM};
use crate::cache::content_type::is_json_text;
use crate::cache::json::strip_bom;
use crate::cache::tags::split_tags;
use crate::cache::{Condition, ContentType, MAX_TTL_SECONDS, Matching, Version};
use crate::rpc::stale_seconds;
use crate::types::{Consistency, ErrorCode, ReadFrom, RequestId};

/// An entity tag. It is opaque to clients, and encodes a version.
#[derive(Debug, PartialEq, Eq)]
struct EntityTag<'a> {
    weak: bool,
    opaque: &'a [u8],
}

/// Content type of a JSON merge patch.
pub(in crate::http) const MERGE_PATCH: &str = "application/merge-patch+json";

/// The lines of the header with this lower-case name. Comparing a request's few names costs less than hashing a
/// non-standard one.
#[inline]
pub(in crate::http) fn lines_of<'h>(
    headers: &'h HeaderMap,
    name: &'static str,
) -> impl Iterator<Item = &'h HeaderValue> {
    headers.iter().filter(move |(given, _)| given.as_str() == name).map(|(_, line)| line)
}

/// The first of these headers that is present, and its value. Rejects a repeated header.
#[inline]
fn single_line<'h>(
    headers: &'h HeaderMap,
    names: [&'static str; 2],
) -> Result<Option<(&'static str, &'h HeaderValue)>, ApiError> {
    for name in names {
        let mut lines = lines_of(headers, name);
        let Some(line) = lines.next() else { continue };

        if lines.next().is_some() {
            return Err(ApiError::bad_request(format!("header {name}: specified more than once")));
        }

        return Ok(Some((name, line)));
    }

    Ok(None)
}

/// Parses the `Consistency` header.
pub(super) fn consistency(headers: &HeaderMap) -> Result<Option<Consistency>, ApiError> {
    let Some((name, line)) = single_line(headers, [CONSISTENCY, NATS_CONSISTENCY])? else { return Ok(None) };

    let text = String::from_utf8_lossy(line.as_bytes());
    let level = text.trim().parse().map_err(|error| ApiError::bad_request(format!("header {name}: {error}")))?;
    Ok(Some(level))
}

/// Non-standard response header: the read was served by a replica, and may be this many seconds behind the owner.
const STALE: HeaderName = HeaderName::from_static("stale");

/// Parses `Read-From`. If it is absent, `Cache-Control: no-cache` or `max-age=0`, as sent by a browser reload, selects
/// the owner.
pub(super) fn read_from(headers: &HeaderMap) -> Result<Option<ReadFrom>, ApiError> {
    let Some(line) = lines_of(headers, READ_FROM).next() else {
        let lines = headers.get_all(CACHE_CONTROL).iter().filter_map(|line| line.to_str().ok());
        let mut directives =
            lines.flat_map(|line| line.split(',')).map(|directive| directive.trim().to_ascii_lowercase());
        let wants_fresh = directives.any(|directive| matches!(&*directive, "no-cache" | "max-age=0"));

        return Ok(wants_fresh.then_some(ReadFrom::Owner));
    };

    let text = String::from_utf8_lossy(line.as_bytes());
    let preference =
        text.trim().parse().map_err(|error| ApiError::bad_request(format!("header read-from: {error}")))?;
    Ok(Some(preference))
}

/// Adds the `Stale` header to a response served by a replica.
pub(in crate::http) fn mark_stale(response: &mut Response, staleness: Option<Duration>) {
    if let Some(staleness) = staleness {
        response.headers_mut().insert(STALE, header_value(stale_seconds(staleness).to_string()));
    }
}

/// Parses the request ID (draft-ietf-httpapi-idempotency-key-header), with or without quotes.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<Bytes>, ApiError> {
    let Some((name, line)) = single_line(headers, [IDEMPOTENCY_KEY, NATS_REQUEST_ID])? else { return Ok(None) };

    let text = line.as_bytes().trim_ascii();
    let request_id = text.strip_circumfix(b"\"", b"\"").unwrap_or(text);

    // The validity of an ID does not depend on the operation or payload.
    RequestId::named(request_id, "", b"").map_err(|error| ApiError::bad_request(format!("header {name}: {error}")))?;
    Ok(Some(Bytes::copy_from_slice(request_id)))
}

/// Parses `If-Match` and `If-None-Match`.
pub(in crate::http) fn preconditions(headers: &HeaderMap) -> Result<Condition, ApiError> {
    // `If-Match` uses strong comparison, which weak tags never satisfy. `If-None-Match` uses weak comparison.
    let if_match = parse_precondition(headers, &IF_MATCH, |tag| !tag.weak)?;
    let if_none_match = parse_precondition(headers, &IF_NONE_MATCH, |_| true)?;
    Ok(Condition { if_match, if_none_match })
}

/// Rejects precondition headers on operations that do not support them. Ignoring them would do what the client meant to
/// prevent.
pub(in crate::http) fn reject_preconditions(operation: &str, headers: &HeaderMap) -> Result<(), ApiError> {
    match [IF_MATCH, IF_NONE_MATCH].iter().find(|name| headers.contains_key(*name)) {
        Some(name) => Err(ApiError::bad_request(format!(
            "{operation}: header {name} is not supported here; use GET, PUT, PATCH or DELETE on /v1/keys/{{key}} for \
             conditional requests"
        ))),
        None => Ok(()),
    }
}

/// Parses the header `name`, which is `*` or a list of entity tags. Tags that fail `can_match` are left out.
fn parse_precondition(
    headers: &HeaderMap,
    name: &HeaderName,
    can_match: impl Fn(&EntityTag<'_>) -> bool,
) -> Result<Option<Matching>, ApiError> {
    if !headers.contains_key(name) {
        return Ok(None);
    }

    let lines: Vec<&[u8]> = headers.get_all(name).iter().map(HeaderValue::as_bytes).collect();
    if let [line] = lines[..]
        && line.trim_ascii() == b"*"
    {
        return Ok(Some(Matching::Any));
    }

    let mut versions = Vec::new();
    let mut tag_count = 0;
    for line in lines {
        let mut rest = line;
        while let Some((tag, after_tag)) = next_tag(rest).ok_or_else(|| invalid_tag_list(name, line))? {
            tag_count += 1;
            rest = after_tag;

            // A tag that is not a valid version matches nothing.
            let version: Option<Version> = std::str::from_utf8(tag.opaque).ok().and_then(|text| text.parse().ok());
            if can_match(&tag) {
                versions.extend(version);
            }
        }
    }

    if tag_count == 0 {
        return Err(invalid_tag_list(name, b""));
    }

    Ok(Some(Matching::OneOf(versions)))
}

/// Splits the next tag off a list. Returns `Some(None)` at the end, and `None` if the list is malformed.
fn next_tag(list: &[u8]) -> Option<Option<(EntityTag<'_>, &[u8])>> {
    // Elements may be empty.
    let start = list.iter().position(|b| !matches!(b, b' ' | b'\t' | b','));
    let Some(start) = start else { return Some(None) };

    let rest = &list[start..];
    let (weak, rest) = rest.strip_prefix(b"W/").map_or((false, rest), |rest| (true, rest));
    let rest = rest.strip_prefix(b"\"")?;
    let end = rest.iter().position(|b| *b == b'"')?;
    let opaque = &rest[..end];
    let after = rest[end + 1..].trim_ascii_start();
    let is_terminated = matches!(after.first(), None | Some(b','));

    // `etagc` in RFC 9110: any visible ASCII character except the quote, or a non-ASCII byte.
    let is_valid = opaque.iter().all(|b| matches!(b, 0x21 | 0x23..=0x7e | 0x80..));
    (is_terminated && is_valid).then_some(Some((EntityTag { weak, opaque }, after)))
}

fn invalid_tag_list(name: &HeaderName, line: &[u8]) -> ApiError {
    let escaped = line.escape_ascii();
    ApiError::bad_request(format!("header {name}: '{escaped}' is neither * nor a list of entity tags such as \"4.17\""))
}

/// The header that carries an entry's tags, as used by CDNs and reverse proxies.
pub(in crate::http) const CACHE_TAG: HeaderName = HeaderName::from_static("cache-tag");

/// Parses all `Cache-Tag` lines. Returns `None` if the header is absent.
pub(in crate::http) fn tags(headers: &HeaderMap) -> Result<Option<Vec<&str>>, ApiError> {
    let lines = headers.get_all(CACHE_TAG).iter().map(|line| std::str::from_utf8(line.as_bytes()));
    let lines: Vec<&str> =
        lines.collect::<Result<_, _>>().map_err(|_| ApiError::bad_request("header cache-tag: not valid UTF-8"))?;
    Ok((!lines.is_empty()).then(|| lines.into_iter().flat_map(split_tags).collect()))
}

/// Parses the TTL from `Cache-Control: max-age=…`. Unrelated directives are ignored, as RFC 9111 requires.
pub(in crate::http) fn max_age(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let [max_age, shared_max_age] = directive_durations(headers, ["max-age", "s-maxage"])?;
    if [max_age, shared_max_age].contains(&Some(Duration::ZERO)) {
        return Err(ApiError::bad_request("header cache-control: the TTL must be at least 1 s; omit it for no TTL"));
    }

    // `s-maxage` is meant for shared caches such as this one, but `max-age` wins, because existing clients rely on it.
    Ok(max_age.or(shared_max_age))
}

/// Whether `Cache-Control` attempts to set a TTL, validly or not. Ignores `max-age=0`, which browsers send unprompted.
pub(in crate::http) fn has_max_age(headers: &HeaderMap) -> bool {
    let directives = headers.get_all(CACHE_CONTROL).into_iter().flat_map(|line| line.as_bytes().split(|b| *b == b','));
    directives.map(|directive| directive.trim_ascii().to_ascii_lowercase()).any(|directive| {
        let rest = directive.strip_prefix(b"max-age").or_else(|| directive.strip_prefix(b"s-maxage"));
        rest.is_some_and(|rest| rest != b"=0")
    })
}

/// How long past `max-age` an entry may be served while it is being reloaded or loading fails (RFC 5861).
pub(in crate::http) fn stale_for(headers: &HeaderMap) -> Result<Option<Duration>, ApiError> {
    let [while_revalidating, if_error] = directive_durations(headers, ["stale-while-revalidate", "stale-if-error"])?;
    Ok(while_revalidating.max(if_error))
}

/// Extends the TTL of a value that is stored under a load permit by its stale window, so that it can be served while it
/// is reloaded. Other values get none, since only `get-or-load` distinguishes stale entries from fresh ones.
pub(in crate::http) fn with_stale_window(
    ttl: Option<Duration>,
    condition: &Condition,
    headers: &HeaderMap,
) -> Result<Option<Duration>, ApiError> {
    let stale_window = if condition.has_permit() { stale_for(headers)?.unwrap_or_default() } else { Duration::ZERO };
    Ok(ttl.map(|ttl| ttl + stale_window))
}

/// Parses the durations of two `Cache-Control` directives of a write. Also rejects `no-store`.
fn directive_durations(headers: &HeaderMap, names: [&str; 2]) -> Result<[Option<Duration>; 2], ApiError> {
    let invalid = |problem: String| Err(ApiError::bad_request(format!("header cache-control: {problem}")));
    let mut durations = [None; 2];
    for line in headers.get_all(CACHE_CONTROL) {
        let Ok(line) = line.to_str() else { return invalid("not valid ASCII".to_owned()) };
        for directive in line.split(',') {
            let (name, argument) = directive.split_once('=').unwrap_or((directive, ""));
            let name = name.trim();
            if name.eq_ignore_ascii_case("no-store") {
                return invalid("no-store is not allowed on a write".to_owned());
            }

            let Some(index) = names.iter().position(|known| name.eq_ignore_ascii_case(known)) else { continue };

            let argument = argument.trim();
            let digits = argument.strip_circumfix('"', '"').unwrap_or(argument);
            let is_integer = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());

            // Treat overflow as a value above the limit.
            let seconds = is_integer.then(|| digits.parse().unwrap_or(u64::MAX));
            let Some(seconds) = seconds.filter(|seconds| *seconds <= MAX_TTL_SECONDS) else {
                let escaped = argument.escape_debug();
                return invalid(format!(
                    "{name} is '{escaped}'; expected whole seconds, at most {MAX_TTL_SECONDS} (10 years)"
                ));
            };

            if durations[index].replace(Duration::from_secs(seconds)).is_some() {
                return invalid(format!("{name} is specified more than once"));
            }
        }
    }

    Ok(durations)
}

/// Rejects a body that is compressed or otherwise encoded. The server decodes only the transfer coding `chunked`.
pub(crate) fn reject_encoded(headers: &HeaderMap) -> Result<(), ApiError> {
    let has_other_than = |name: HeaderName, plain: &[u8]| {
        let codings = headers.get_all(name).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        codings
            .map(<[u8]>::trim_ascii)
            .any(|coding| ![&b""[..], b"identity", plain].iter().any(|known| coding.eq_ignore_ascii_case(known)))
    };

    if has_other_than(TRANSFER_ENCODING, b"chunked") {
        return Err(ApiError::bad_request("header transfer-encoding: only chunked is supported"));
    }

    if has_other_than(CONTENT_ENCODING, b"identity") {
        let message = "header content-encoding is not supported; send the value unencoded, or store the encoded bytes \
                       with their own content type";
        return Err(ApiError::new(ErrorCode::UnsupportedMediaType, message).with_header(ACCEPT_ENCODING, "identity"));
    }

    Ok(())
}

/// Parses the body's content type. Partial and encoded bodies are rejected, because a read would return them as a
/// complete, unencoded value.
fn content_type(headers: &HeaderMap) -> Result<ContentType, ApiError> {
    if HeaderKinds::of(headers).has(HeaderKinds::OTHER) {
        if headers.contains_key(CONTENT_RANGE) {
            return Err(ApiError::bad_request("header content-range is not supported; send the whole value"));
        }

        reject_encoded(headers)?;
    }

    match headers.get(CONTENT_TYPE) {
        None => Ok(ContentType::BINARY),
        Some(header) if header == "application/json" => Ok(ContentType::JSON),
        // Non-ASCII text is rejected like any other invalid content type.
        Some(header) => Ok(ContentType::new(&String::from_utf8_lossy(header.as_bytes()))?),
    }
}

/// Returns the body's value and content type without copying. `curl -d` labels everything as a form, so a form body
/// that is a JSON object, array or string counts as JSON. `explicit_type` takes precedence over `Content-Type`.
pub(super) fn value(
    headers: &HeaderMap,
    explicit_type: Option<ContentType>,
    body: &Bytes,
) -> Result<(Bytes, ContentType), ApiError> {
    let declared_type = explicit_type.unwrap_or(content_type(headers)?);
    let text = strip_bom(body);
    if is_json_text(declared_type.stored(), text) {
        let value = if text.len() == body.len() { body.clone() } else { body.slice_ref(text) };
        return Ok((value, if declared_type.is_json() { declared_type } else { ContentType::JSON }));
    }

    Ok((body.clone(), declared_type))
}

/// A strong entity tag.
pub(in crate::http) fn etag(version: Version) -> HeaderValue {
    // Two numbers of up to 20 digits, a dot and two quotes.
    let mut text = [b'"'; 43];
    let mut len = 1;
    let mut digits = NumBuffer::new();

    for (number, end) in [(version.epoch.get(), b'.'), (version.sequence, b'"')] {
        let digits = number.format_into(&mut digits).as_bytes();
        text[len..len + digits.len()].copy_from_slice(digits);
        text[len + digits.len()] = end;
        len += digits.len() + 1;
    }

    ascii_value(&text[..len])
}

/// The numbers from `0000` to `9999`, without separators.
static SMALL_NUMBERS: LazyLock<String> = LazyLock::new(|| {
    let digits = (0..10_000).flat_map(|number| [number / 1000, number / 100 % 10, number / 10 % 10, number % 10]);
    digits.filter_map(|digit| char::from_digit(digit, 10)).collect()
});

/// Allocates nothing for up to four digits, which cover the age of most entries.
fn seconds_value(seconds: u64) -> HeaderValue {
    let digit_count = match seconds {
        0..10 => 1,
        10..100 => 2,
        100..1000 => 3,
        1000..10_000 => 4,
        _ => return ascii_value(seconds.format_into(&mut NumBuffer::new()).as_bytes()),
    };

    let end = 4 * (seconds as usize + 1);
    HeaderValue::from_static(&SMALL_NUMBERS.as_str()[end - digit_count..end])
}

fn ascii_value(text: &[u8]) -> HeaderValue {
    HeaderValue::from_bytes(text).unwrap_or(HeaderValue::from_static(""))
}

/// Sets an entry's `ETag`, `Age` and TTL headers, whether or not the response carries the value.
///
/// `no-cache` lets browsers and proxies store the response but makes them revalidate it, since entries change.
/// `max-age` and `Age` both count from the write, so their difference is the remaining TTL, for intermediaries too.
pub(in crate::http) fn set_entry_headers(
    headers: &mut HeaderMap,
    version: Version,
    age: Duration,
    remaining_ttl: Option<Duration>,
) {
    headers.insert(ETAG, etag(version));
    headers.insert(AGE, seconds_value(age.as_secs()));

    if let Some(remaining) = remaining_ttl {
        let max_age = age.saturating_add(remaining).as_secs();
        headers.insert(CACHE_CONTROL, header_value(format!("max-age={max_age}, no-cache")));
    }
}

/// The time for which nginx caches a response. It takes precedence over `Cache-Control`, and is not passed on.
const NGINX_EXPIRES: HeaderName = HeaderName::from_static("x-accel-expires");

/// Lets browsers and proxies serve the response for `cacheable_for` without revalidating.
///
/// nginx needs more than RFC 9111 asks for. It ignores `Age`, so the time counts from now. It serves a response until
/// the end of the second in which it expires, so it gets one second less. It also stores responses to authorised
/// requests, which only `Vary` keeps from clients without the token.
pub(in crate::http) fn allow_downstream_caching(headers: &mut HeaderMap, cacheable_for: Duration) {
    let seconds = cacheable_for.as_secs();
    headers.remove(AGE);
    headers.insert(CACHE_CONTROL, header_value(format!("max-age={seconds}")));
    headers.insert(NGINX_EXPIRES, HeaderValue::from(seconds.saturating_sub(1)));
    headers.append(VARY, HeaderValue::from_static("Authorization, Consistency, Nats-Ring-Consistency, Read-From"));
}

/// Sets the content type of a stored value, and keeps a browser from running it as a page of this origin.
pub(in crate::http) fn set_value_type(headers: &mut HeaderMap, content_type: ContentType) {
    if content_type == ContentType::JSON {
        headers.insert(CONTENT_TYPE, const { HeaderValue::from_static("application/json") });
        return;
    }

    sandbox(headers, &content_type);
    let value = HeaderValue::from_maybe_shared(content_type.into_bytes());
    headers.insert(CONTENT_TYPE, value.unwrap_or(const { HeaderValue::from_static("application/octet-stream") }));
}

/// Makes a browser show the response without scripts or forms, and with an origin of its own.
pub(in crate::http) fn sandbox(headers: &mut HeaderMap, content_type: &ContentType) {
    // A browser's media player cannot load the value from another origin. Scripts stay off.
    let starts_with = |prefix: &str| {
        content_type.as_str().get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix))
    };

    let policy = match ["audio/", "video/", "application/ogg"].into_iter().any(starts_with) {
        true => const { HeaderValue::from_static("sandbox allow-same-origin") },
        false => const { HeaderValue::from_static("sandbox") },
    };

    headers.insert(CONTENT_SECURITY_POLICY, policy);
    headers.insert(X_CONTENT_TYPE_OPTIONS, const { HeaderValue::from_static("nosniff") });
}

/// Callers pass only visible ASCII, so the conversion cannot fail.
fn header_value(text: String) -> HeaderValue {
    HeaderValue::try_from(text).unwrap_or(HeaderValue::from_static(""))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::Epoch;

    fn headers(name: HeaderName, lines: &[&[u8]]) -> HeaderMap {
        lines.iter().map(|line| (name.clone(), HeaderValue::from_bytes(line).unwrap())).collect()
    }

    fn version(sequence: u64) -> Version {
        Version { epoch: Epoch::new(4), sequence }
    }

    #[test]
    fn tags_are_read_as_lists_and_weak_ones_match_only_weakly() {
        let one_of = |versions: &[u64]| Some(Matching::OneOf(versions.iter().map(|v| version(*v)).collect()));
        let cases: [(&[&[u8]], _, _); 7] = [
            (&[b"*"], Some(Matching::Any), Some(Matching::Any)),
            (&[b"\"4.1\""], one_of(&[1]), one_of(&[1])),
            (&[b" ,\"4.1\" ,\t, W/\"4.2\",\"4.3\","], one_of(&[1, 3]), one_of(&[1, 2, 3])),
            (&[b"\"4.1\"", b"\"4.2\""], one_of(&[1, 2]), one_of(&[1, 2])),
            (&[b"\"a,b\", \"\", \"\xff\", \"04.1\""], one_of(&[]), one_of(&[])),
            (&[b"\"*\""], one_of(&[]), one_of(&[])),
            (&[], None, None),
        ];

        for (lines, if_match, if_none_match) in cases {
            assert_eq!(preconditions(&headers(IF_MATCH, lines)).unwrap().if_match, if_match, "{lines:?}");
            assert_eq!(
                preconditions(&headers(IF_NONE_MATCH, lines)).unwrap().if_none_match,
                if_none_match,
                "{lines:?}"
            );
        }
    }

    #[test]
    fn malformed_tag_lists_are_rejected() {
        let cases: [&[&[u8]]; 11] = [
            &[b""],
            &[b" , "],
            &[b"4.1"],
            &[b"\"4.1"],
            &[b"\"4.1\" \"4.2\""],
            &[b"\"4.1\"x"],
            &[b"w/\"4.1\""],
            &[b"\"4 1\""],
            &[b"*, \"4.1\""],
            &[b"*", b"*"],
            &[b"W/4.1"],
        ];

        for lines in cases {
            for name in [IF_MATCH, IF_NONE_MATCH] {
                assert!(preconditions(&headers(name, lines)).is_err(), "{lines:?}");
            }
        }
    }

    #[test]
    fn only_ttl_directives_are_parsed() {
        let parse = |line: &str| max_age(&headers(CACHE_CONTROL, &[line.as_bytes()]));
        assert_eq!(max_age(&HeaderMap::new()).unwrap(), None);

        for (line, seconds) in [
            ("max-age=60", Some(60)),
            ("public, MAX-AGE=1 , immutable", Some(1)),
            ("max-age=\"60\"", Some(60)),
            ("max-age=315360000", Some(315_360_000)),
            ("no-cache, private=\"x\", stale-if-error=3", None),
            ("s-maxage=5", Some(5)),
            ("s-maxage=5, max-age=60", Some(60)),
            ("", None),
        ] {
            assert_eq!(parse(line).unwrap(), seconds.map(Duration::from_secs), "{line}");
        }

        for bad in [
            "max-age",
            "max-age=",
            "max-age=0",
            "s-maxage=0",
            "max-age=0, stale-if-error=5",
            "max-age=-1",
            "max-age=1.5",
            "max-age=+1",
            "max-age=1e3",
            "max-age=315360001",
            "max-age=99999999999999999999999",
            "max-age=1, max-age=1",
            "no-store",
            "max-age=5, No-Store",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn idempotency_keys_may_be_quoted_and_invalid_ones_are_rejected() {
        let parse = |lines: &[&[u8]]| idempotency_key(&headers(HeaderName::from_static(IDEMPOTENCY_KEY), lines));
        assert_eq!(parse(&[]).unwrap(), None);

        for line in ["\"order-7\"", " order-7 ", "order-7"] {
            assert_eq!(parse(&[line.as_bytes()]).unwrap().unwrap(), "order-7", "{line}");
        }

        let bad: [&[&[u8]]; 5] = [&[b""], &[b"\"\""], &[&[b'x'; 65]], &[b"a", b"a"], &[b"\xc3\xa9"]];
        for lines in bad {
            assert!(parse(lines).is_err(), "{lines:?}");
        }
    }

    #[test]
    fn seconds_have_no_leading_zeros() {
        for seconds in (0..=10_001).chain([u64::MAX]) {
            assert_eq!(seconds_value(seconds), seconds.to_string());
        }
    }

    #[test]
    fn max_age_minus_age_is_the_remaining_ttl() {
        let mut headers = HeaderMap::new();
        set_entry_headers(&mut headers, version(9), Duration::from_millis(10_700), Some(Duration::from_millis(49_300)));
        assert_eq!(headers[ETAG], "\"4.9\"");
        assert_eq!(
            (&headers[AGE], &headers[CACHE_CONTROL]),
            (&HeaderValue::from(10), &HeaderValue::from_static("max-age=60, no-cache"))
        );

        let mut headers = HeaderMap::new();
        set_entry_headers(&mut headers, version(9), Duration::ZERO, None);
        assert!(!headers.contains_key(CACHE_CONTROL));
    }
}
