//! Extracts the key, TTL and other parameters from a request's query and path. Decoding is strict and never lossy.

use std::borrow::Cow;
use std::time::Duration;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use percent_encoding::percent_decode;

use super::error::ApiError;
use super::header_kinds::HeaderKinds;
use super::headers;
use crate::cache::fields::{Field, is_unset};
use crate::cache::json::{BodyOptions, parse_version};
use crate::cache::misnamed_fields::IntendedOption;
use crate::cache::misspellings::{Argument, Misspelling};
use crate::cache::table::{Spec, find};
use crate::cache::{Condition, ContentType, check_key, named_duration_from_text, named_ttl_from_text};
use crate::types::{Consistency, ReadFrom, UnknownConsistency, nearest_name};

/// Extractor for the `key` query parameter, validated against the cache's limits.
#[derive(Debug)]
pub(in crate::http) struct KeyParam(pub(in crate::http) String);

impl<S: Send + Sync> FromRequestParts<S> for KeyParam {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        Self::parse(&parts.uri)
    }
}

impl KeyParam {
    pub(in crate::http) fn parse(uri: &Uri) -> Result<Self, ApiError> {
        let key = parameter(uri.query().unwrap_or(""), "key")?;
        let key = key.ok_or_else(|| ApiError::bad_request("parameter \"key\" is missing; add ?key=…"))?;
        check_key(key.as_bytes())?;

        Ok(Self(key))
    }
}

/// Path prefix of an entry.
pub(in crate::http) const KEYS_PREFIX: &str = "/v1/keys/";

/// The key of `/v1/keys/?key=`. Browsers and proxies normalise paths, but leave a query alone.
#[cold]
pub(crate) fn key_in_query(uri: &Uri) -> Result<String, ApiError> {
    let key = parameter(uri.query().unwrap_or_default(), "key")?.unwrap_or_default();
    check_key(key.as_bytes())?;
    Ok(key)
}

/// Decodes and validates the key in the rest of a path, which may contain slashes.
pub(crate) fn key_in_path(rest: &str) -> Result<Cow<'_, str>, ApiError> {
    if rest.bytes().all(|byte| byte != b'%') {
        check_key(rest.as_bytes())?;
        return Ok(rest.into());
    }

    let is_hex_at = |index: usize| rest.as_bytes().get(index).is_some_and(u8::is_ascii_hexdigit);
    if let Some((index, _)) = rest.match_indices('%').find(|(index, _)| !is_hex_at(index + 1) || !is_hex_at(index + 2))
    {
        let excerpt: String = rest[index..].chars().take(3).collect();
        return Err(ApiError::bad_request(format!(
            "invalid percent-encoding '{excerpt}' in the key; write a literal % as %25"
        )));
    }

    let key = percent_decode(rest.as_bytes()).decode_utf8();
    let key = key.map_err(|_| ApiError::bad_request("the key in the path is not UTF-8 after percent-decoding"))?;
    check_key(key.as_bytes())?;

    Ok(key)
}

/// Returns the decoded query parameter `name`, or `None` if it is absent.
///
/// Unlike common form decoders, this rejects invalid UTF-8, because replacing bytes would make distinct keys collide.
pub(crate) fn parameter(query: &str, name: &str) -> Result<Option<String>, ApiError> {
    if query.is_empty() {
        return Ok(None);
    }

    let mut values = pairs(query).filter(|(key, _)| decode(key).is_some_and(|key| key == name)).map(|(_, value)| value);
    let value = values.next();
    let duplicate = values.next();

    if duplicate.is_some() {
        return Err(ApiError::bad_request(format!("parameter \"{name}\" is specified more than once")));
    }

    let invalid = || ApiError::bad_request(format!("parameter \"{name}\" is not UTF-8 after percent-decoding"));
    value.map(|value| decode(value).ok_or_else(invalid)).transpose()
}

/// Parses a query parameter as a number of seconds, or a duration with units.
pub(in crate::http) fn seconds_parameter(uri: &Uri, parameter: &str) -> Result<Option<Duration>, ApiError> {
    let Some(text) = self::parameter(uri.query().unwrap_or(""), parameter)? else { return Ok(None) };

    Ok(named_duration_from_text("parameter", parameter, &text)?)
}

/// Parses a boolean query parameter, which defaults to false.
pub(crate) fn bool_parameter(query: &str, name: &str) -> Result<bool, ApiError> {
    match parameter(query, name)?.as_deref() {
        None | Some("false" | "0") => Ok(false),
        Some("true" | "1") => Ok(true),
        Some(other) => Err(ApiError::bad_request(format!(
            "parameter \"{name}\": expected true or false, got '{}'",
            other.escape_debug()
        ))),
    }
}

pub(in crate::http) fn parameter_names(query: &str) -> impl Iterator<Item = &str> {
    pairs(query).map(|(name, _)| name)
}

/// The names and values in a query, not yet decoded.
fn pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split_terminator('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Like [`parameter`], but an empty value counts as absent.
fn nonempty_parameter(uri: &Uri, name: &str) -> Result<Option<String>, ApiError> {
    Ok(parameter(uri.query().unwrap_or(""), name)?.filter(|text| !text.is_empty()))
}

/// Rejects unknown parameters, because ignoring a mistyped filter would select too many keys.
pub(crate) fn reject_unknown(query: &str, known: &[&str]) -> Result<(), ApiError> {
    if let Some(name) = parameter_names(query).find(|name| !name.is_empty() && !known.contains(name)) {
        let advice = match nearest_name(name, known.iter().copied()) {
            Some(nearest) => format!("did you mean \"{nearest}\"?"),
            None if known.is_empty() => "expected none".to_owned(),
            None => format!("expected one of: {}", known.join(", ")),
        };

        return Err(ApiError::bad_request(format!("unknown parameter \"{}\"; {advice}", name.escape_debug())));
    }

    Ok(())
}

/// The fields that a command on a key takes from the query string, if it takes them at all.
pub(in crate::http) const COMMAND_PARAMETERS: [&str; 5] = ["ttl", "new_ttl", "refresh", "by", "consistency"];
/// Further such fields, whose usual place is a header.
const HEADER_PARAMETERS: [&str; 4] = ["request_id", "read_from", "content_type", "encoding"];

/// Rejects the parameters and headers that this command would ignore although they are options, or look like options.
/// `own_parameters` are those that the route reads itself. Preconditions are left to the route.
pub(in crate::http) fn reject_unsupported(
    spec: &Spec,
    uri: &Uri,
    headers: &HeaderMap,
    own_parameters: &[&str],
    in_body: &BodyOptions,
) -> Result<(), ApiError> {
    for (name, text) in pairs(uri.query().unwrap_or("")).filter(|(name, _)| !own_parameters.contains(name)) {
        // With the key in the path, existing clients may use this name for something else.
        let is_command = name == "command" && (uri.path() == KEYS_PREFIX || !spec.is_read_only && find(text).is_ok());
        if is_command && !text.eq_ignore_ascii_case(spec.name) {
            return Err(ApiError::bad_request(format!(
                "parameter \"command\": use POST {KEYS_PREFIX}?key=KEY&command=NAME"
            )));
        }

        let field = Field::named(name);
        let is_accepted = |field: &Field| match field.is_taken_by(spec) {
            true if name == "key" => uri.path() == KEYS_PREFIX,
            true => COMMAND_PARAMETERS.contains(&name) || HEADER_PARAMETERS.contains(&name),
            // A zero value asks for nothing, except that `?value=0` may be meant as the amount of an `incr`.
            false => text.is_empty() || is_unset(text) && name != "value",
        };

        if !field.is_some_and(is_accepted) {
            reject_option(spec, "parameter", name, field)?;
        }

        if field.is_none() && uri.path() == KEYS_PREFIX {
            let known = [&["key", "command"], own_parameters, &COMMAND_PARAMETERS, &HEADER_PARAMETERS];
            reject_unknown(name, &known.concat())?;
        }
    }

    for name in headers.keys().filter(|name| HeaderKinds::of_name(name) == HeaderKinds::OTHER) {
        let field = Field::of_header(name.as_str());
        if name != headers::CACHE_TAG || !field.is_some_and(|field| field.is_taken_by(spec)) {
            reject_option(spec, "header", name.as_str(), field)?;
        }
    }

    let Some(misspelling) = find_misspelling(spec, uri, headers, |name| in_body.has(name)) else { return Ok(()) };
    let field = misspelling.field;
    let is_parameter = COMMAND_PARAMETERS.contains(&field.name) || own_parameters.contains(&field.name);

    match field.headers.last() {
        Some(header) if !is_parameter => Err(misspelling.suggest("header", header).into()),
        _ => Err(misspelling.suggest("parameter", field.name).into()),
    }
}

/// The first parameter or header that is evidently meant as an option that the request lacks.
pub(in crate::http) fn find_misspelling<'r>(
    spec: &Spec,
    uri: &'r Uri,
    headers: &'r HeaderMap,
    is_in_body: impl Fn(&str) -> bool,
) -> Option<Misspelling<'r>> {
    let arguments = move || {
        let in_query = pairs(uri.query().unwrap_or(""))
            .map(|(name, text)| Argument::parameter(name, percent_decode(text.as_bytes()).decode_utf8_lossy()));
        let in_headers = headers
            .iter()
            .filter(|(name, _)| HeaderKinds::of_name(name) != HeaderKinds::NONE)
            .map(|(name, value)| Argument::header(name.as_str(), value.to_str().unwrap_or_default()));

        in_query.chain(in_headers)
    };

    Misspelling::find(spec, arguments, |name| match name {
        "ttl" if headers::has_max_age(headers) => true,
        "request_id" if matches!(headers::idempotency_key(headers), Ok(Some(_))) => true,
        _ => is_in_body(name),
    })
}

/// Rejects a name that is not read where it was sent, unless it is unknown. `field` is the field that it stands for.
fn reject_option(spec: &Spec, kind: &str, name: &str, field: Option<&Field>) -> Result<(), ApiError> {
    // Existing clients send unknown names with reads, where ignoring one cannot damage an entry.
    let intended = IntendedOption::from_name(name).filter(|option| !spec.is_read_only && option.affects(spec));
    let hint = match (intended, field) {
        (Some(IntendedOption::Ttl), _) => {
            "set the TTL with ?ttl=<seconds> or the header Cache-Control: max-age=<seconds>"
        }
        (Some(IntendedOption::Condition), _) => "set conditions with the headers If-Match and If-None-Match",
        (Some(IntendedOption::Consistency), _) => "use the header Consistency: eventual, quorum or strong",
        (Some(IntendedOption::Tags), _) => "set tags with the header Cache-Tag, separated by commas",
        (None, Some(field)) => {
            field.check(spec, kind, name)?;

            match field.name {
                "key" => "the key is the rest of the path; write a ? in it as %3F",
                _ => "send the value unencoded as the body, and its type in the header Content-Type",
            }
        }
        (None, None) => return Ok(()),
    };

    Err(ApiError::bad_request(format!("{kind} \"{}\" is not supported here; {hint}", name.escape_debug())))
}

/// The request ID, from the header, or else from the body or the parameter.
pub(crate) fn request_id(uri: &Uri, headers: &HeaderMap, in_body: &BodyOptions) -> Result<Option<Bytes>, ApiError> {
    match headers::idempotency_key(headers)?.or_else(|| in_body.request_id.clone()) {
        None => Ok(nonempty_parameter(uri, "request_id")?.map(Bytes::from)),
        request_id => Ok(request_id),
    }
}

/// The request's read preference, from the parameter or else from the headers.
pub(in crate::http) fn read_from(uri: &Uri, headers: &HeaderMap) -> Result<Option<ReadFrom>, ApiError> {
    let Some(text) = nonempty_parameter(uri, "read_from")? else { return headers::read_from(headers) };
    text.parse().map(Some).map_err(|error| ApiError::bad_request(format!("parameter \"read_from\": {error}")))
}

/// The preconditions of a route that also takes `?if_version=`, in place of `If-Match`.
pub(in crate::http) fn condition(uri: &Uri, headers: &HeaderMap) -> Result<Condition, ApiError> {
    let mut condition = headers::preconditions(headers)?;
    if condition.if_match.is_none()
        && let Some(text) = parameter(uri.query().unwrap_or(""), "if_version")?
    {
        condition.if_match = Condition::if_version(parse_version(&text)?).if_match;
    }

    Ok(condition)
}

/// The value in the body and its content type, as the parameters or else the headers describe them.
pub(in crate::http) fn value(uri: &Uri, headers: &HeaderMap, body: &Bytes) -> Result<(Bytes, ContentType), ApiError> {
    if uri.query().is_none() {
        return headers::value(headers, None, body);
    }

    let content_type = nonempty_parameter(uri, "content_type")?.as_deref().map(ContentType::new).transpose()?;
    match nonempty_parameter(uri, "encoding")?.map(|text| text.to_ascii_lowercase()).as_deref() {
        None | Some("utf-8" | "utf8") => headers::value(headers, content_type, body),
        Some("base64") => {
            let invalid = |error| ApiError::bad_request(format!("the value is not valid base64: {error}"));
            headers::value(headers, content_type, &STANDARD.decode(body.trim_ascii()).map_err(invalid)?.into())
        }
        Some(_) => Err(ApiError::bad_request("parameter \"encoding\": expected base64, or omit the parameter")),
    }
}

/// The request's consistency level, from the parameter or else from the header.
pub(in crate::http) fn consistency(uri: &Uri, headers: &HeaderMap) -> Result<Option<Consistency>, ApiError> {
    let level = parameter(uri.query().unwrap_or(""), "consistency")?.map(|text| text.parse()).transpose();
    let invalid = |error: UnknownConsistency| ApiError::bad_request(format!("parameter \"consistency\": {error}"));
    Ok(level.map_err(invalid)?.or(headers::consistency(headers)?))
}

/// The request's TTL, from the parameter `name` or from `Cache-Control: max-age`.
pub(in crate::http) fn ttl(uri: &Uri, headers: &HeaderMap, name: &str) -> Result<Option<Duration>, ApiError> {
    let query = uri.query().unwrap_or("");
    match (parameter(query, name)?, headers::max_age(headers)?) {
        (None, max_age) => Ok(max_age),
        (Some(_), Some(_)) => Err(ApiError::bad_request("specify the TTL as ?ttl= or as max-age, not both")),
        (Some(text), None) => Ok(Some(named_ttl_from_text("parameter", name, &text)?)),
    }
}

/// Form decoding: `+` is a space and `%XX` is a byte.
fn decode(text: &str) -> Option<String> {
    let with_spaces: Cow<'_, str> = if text.contains('+') { text.replace('+', " ").into() } else { text.into() };
    percent_decode(with_spaces.as_bytes()).decode_utf8().ok().map(Cow::into_owned)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_out_of_range_is_reported_under_the_name_of_its_parameter() {
        let rejected = ttl(&Uri::from_static("/?new_ttl=-1"), &HeaderMap::new(), "new_ttl").unwrap_err();
        assert!(format!("{rejected:?}").contains("new_ttl"), "{rejected:?}");
    }
}
