//! Translates requests with the key in the subject, `<ring>.key.<operation>.<key>`, into the JSON of [`super::json`].
//!
//! For a command that stores a value, such as `set`, the payload is the value itself, and for `incr` it is the number,
//! so that `nats req cache-platform.key.set.user:1 Alice` works. Options come from headers.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::fields::{Field, is_unset};
use super::misnamed_fields::IntendedOption;
use super::misspellings::Misspelling;
use super::table::{Spec, Takes, TakesTtl, find};
use crate::cache::model::consistency;
use crate::cache::model::encoding::{check_json, json_string, strip_bom};
use crate::cache::model::limits::{Limits, bad_request, named_ttl_from_text};
use crate::cache::model::number::{expected_number, parse_number};
use crate::cache::model::tags::split_tags;
use crate::service::ServiceError;
use crate::types::Decimal;

/// The TTL in seconds, or with units.
const TTL_HEADER: &str = "Nats-Ring-Ttl";
/// The TTL that applies only if the entry is created.
const NEW_TTL_HEADER: &str = "Nats-Ring-New-Ttl";
/// Comma-separated tags for a stored value.
const TAGS_HEADER: &str = "Nats-Ring-Tags";
/// The request's consistency level.
pub(in crate::cache) const CONSISTENCY_HEADER: &str = "Nats-Ring-Consistency";
/// `nearest` lets the nearest replica serve a read.
const READ_FROM_HEADER: &str = "Nats-Ring-Read-From";
/// The payload's type. If absent, the type is detected from the payload.
const CONTENT_TYPE: &str = "Content-Type";

/// Builds the equivalent request body for `<ring>.<operation>`.
///
/// # Errors
/// `bad_request` or `too_large`, naming payload or header.
pub(in crate::cache) fn body(
    operation: &str,
    key: &str,
    payload: Bytes,
    headers: &[(String, String)],
    limits: &Limits,
) -> Result<Bytes, ServiceError> {
    let spec = find(operation)?;
    headers.iter().try_for_each(|(name, value)| check_header(spec, name, value, headers))?;
    reject_misspelled_header(spec, headers, &payload)?;

    let Spec { takes, ttl: takes_ttl, .. } = spec;
    let takes_ttl = *takes_ttl != TakesTtl::No;
    let consistency = header(headers, CONSISTENCY_HEADER).map(consistency_field).transpose()?.unwrap_or_default();

    let ttl_from_header = |name, field| header(headers, name).map(|text| ttl_field(name, field, text)).transpose();
    let ttl = if takes_ttl { ttl_from_header(TTL_HEADER, "ttl")?.unwrap_or_default() } else { String::new() };
    let ttl = ttl + &ttl_from_header(NEW_TTL_HEADER, "new_ttl")?.unwrap_or_default();

    let read_from =
        header(headers, READ_FROM_HEADER).map(|text| format!(r#","read_from":{}"#, json_string(text.trim())));
    let read_from = read_from.unwrap_or_default();

    let json_start = format!(r#"{{"key":{}{consistency}{ttl}{read_from}"#, json_string(key));
    if *takes == Takes::Value {
        let tag_headers = headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(TAGS_HEADER));
        let tags: Vec<_> = tag_headers.flat_map(|(_, line)| split_tags(line)).collect();
        let tags = if tags.is_empty() { String::new() } else { format!(r#","tags":{}"#, serde_json::json!(tags)) };
        let json_start = json_start + &tags;

        return with_value(&json_start, &payload, header(headers, CONTENT_TYPE), limits);
    }

    let trimmed = payload.trim_ascii();
    if *takes == Takes::Number && !trimmed.starts_with(b"{") {
        let by = if trimmed.is_empty() { Decimal::from(1) } else { parse_amount(trimmed)? };
        return Ok(format!(r#"{json_start},"by":{by}}}"#).into());
    }

    // Other operations take their usual JSON object, without the key.
    match trimmed.strip_prefix(b"{").map(<[u8]>::trim_ascii_start) {
        _ if trimmed.is_empty() => Ok((json_start + "}").into()),
        Some(b"}") => Ok((json_start + "}").into()),
        Some(fields) => Ok([json_start.as_bytes(), b",", fields].concat().into()),
        None => {
            Err(bad_request(format!("{operation}: expected no payload, or a JSON object without the field \"key\"")))
        }
    }
}

/// Completes a request with its value: the payload as JSON, as a string, or as bytes of another content type.
fn with_value(
    json_start: &str,
    payload: &[u8],
    content_type: Option<&str>,
    limits: &Limits,
) -> Result<Bytes, ServiceError> {
    let with_json = |value: &[u8]| {
        limits.check_value(value)?;
        Ok([json_start.as_bytes(), br#","value":"#, value, b"}"].concat().into())
    };

    let json = strip_bom(payload);
    let essence = content_type.map(|text| text.split(';').next().unwrap_or(text).trim().to_ascii_lowercase());
    match essence.as_deref() {
        Some("application/json") => check_json(json).and_then(|()| with_json(json)),
        None if check_json(json).is_ok() => with_json(json),
        None | Some("text/plain") => match std::str::from_utf8(payload) {
            Ok(text) => with_json(json_string(text).as_bytes()),
            Err(error) => Err(bad_request(format!(
                "the payload is neither JSON nor UTF-8 text ({error}); to store bytes, set the header \
                 \"{CONTENT_TYPE}\" to a type such as application/octet-stream"
            ))),
        },
        Some(_) => {
            limits.check_value(payload)?;
            let content_type = json_string(content_type.unwrap_or_default().trim());
            let value = STANDARD.encode(payload);

            Ok(format!(r#"{json_start},"content_type":{content_type},"value_base64":"{value}"}}"#).into())
        }
    }
}

/// Parses the payload of an `incr`.
fn parse_amount(text: &[u8]) -> Result<Decimal, ServiceError> {
    std::str::from_utf8(text).ok().and_then(parse_number).ok_or_else(|| {
        let expected = expected_number(&String::from_utf8_lossy(text));
        bad_request(format!(
            "incr: the payload must be {expected}, empty (adds 1), or a JSON object without the field \"key\""
        ))
    })
}

/// Rejects a header that would be ignored although it is an option, or looks like one.
fn check_header(spec: &Spec, name: &str, value: &str, headers: &[(String, String)]) -> Result<(), ServiceError> {
    let field = Field::of_header(name).filter(|field| !field.is_always_satisfied_by(spec));
    let is_named = |own: &str| name.eq_ignore_ascii_case(own);
    let is_read_here = [TTL_HEADER, NEW_TTL_HEADER, TAGS_HEADER, CONSISTENCY_HEADER].into_iter().any(is_named);

    if let Some(field) = field {
        let is_zero = is_read_here && (value.trim().is_empty() || !is_named(TAGS_HEADER) && is_unset(value.trim()));
        if !is_zero {
            field.check(spec, "header", name)?;
        }
    }

    if is_read_here {
        if !is_named(TAGS_HEADER) && header(headers, name) != Some(value) {
            return Err(bad_request(format!("header \"{name}\" is specified more than once")));
        }

        return Ok(());
    }

    let Some(intended) = IntendedOption::from_name(name).filter(|intended| intended.affects(spec)) else {
        return Ok(());
    };

    let advice = match intended {
        IntendedOption::Ttl => format!("set the TTL with \"{TTL_HEADER}\", in seconds"),
        IntendedOption::Tags => format!("set tags with \"{TAGS_HEADER}\", separated by commas"),
        IntendedOption::Condition => {
            format!("conditions are only supported as JSON fields of a request to <ring>.{}", spec.name)
        }
        IntendedOption::Consistency => {
            format!("set the consistency level with \"{CONSISTENCY_HEADER}\": eventual, quorum or strong")
        }
    };

    Err(bad_request(format!("unsupported header \"{}\"; {advice}", name.escape_debug())))
}

fn reject_misspelled_header(spec: &Spec, headers: &[(String, String)], payload: &[u8]) -> Result<(), ServiceError> {
    // The fields of a value are not options.
    let json: &[u8] = if spec.takes == Takes::Value { &[] } else { payload };
    let Some(misspelling) = Misspelling::in_headers(spec, headers, json) else { return Ok(()) };

    match misspelling.field.headers.iter().find(|header| header.starts_with("Nats-")) {
        Some(header) => Err(misspelling.suggest("header", header)),
        None => Err(misspelling.suggest_field()),
    }
}

/// Converts the TTL header `name` to the JSON fragment `,"<field>":<seconds>`.
fn ttl_field(name: &str, field: &str, text: &str) -> Result<String, ServiceError> {
    let ttl = named_ttl_from_text("header", name, text)?;

    // A number is passed on as given, so that it is not rounded up twice.
    let seconds: f64 = text.trim().parse().unwrap_or(ttl.as_secs_f64());

    // The value is finite and prints without an exponent, so it is a valid JSON number.
    Ok(format!(r#","{field}":{seconds}"#))
}

/// Converts a consistency header to the JSON fragment `,"consistency":"<level>"`.
fn consistency_field(text: &str) -> Result<String, ServiceError> {
    let level = consistency::parse(&format!("header \"{CONSISTENCY_HEADER}\""), text.trim())?;
    Ok(format!(r#","consistency":"{level}""#))
}

fn header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    headers.iter().find(|(candidate, _)| candidate.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cache::protocol::command::Command;
    use crate::cache::protocol::json::RequestFields;
    use crate::cache::protocol::table;
    use std::time::Duration;

    const LIMITS: Limits = Limits { max_value_bytes: 40 };

    fn set(payload: &[u8], headers: &[(&str, &str)]) -> Result<(String, Option<Duration>), ServiceError> {
        let headers: Vec<_> = headers.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let body = body("set", "k\"1", Bytes::copy_from_slice(payload), &headers, &LIMITS)?;
        let fields = RequestFields::read("set", &body).unwrap();
        assert_eq!(fields.key("set").unwrap(), "k\"1");

        let command = fields.parse_command(table::find("set").unwrap(), &LIMITS).unwrap().command;
        let Command::Set { value, ttl_ms, .. } = command else { panic!("{command:?}") };

        Ok((String::from_utf8(value.to_vec()).unwrap(), ttl_ms.map(Duration::from_millis)))
    }

    #[test]
    fn a_payload_that_is_json_is_kept_as_it_is_and_any_other_text_becomes_a_string() {
        for (payload, value) in [
            ("Alice", r#""Alice""#),
            (r#""Alice""#, r#""Alice""#),
            ("12.50", "12.50"),
            (r#" {"a": 1} "#, r#"{"a": 1}"#),
            ("", r#""""#),
            ("say \"hi\"\n", r#""say \"hi\"\n""#),
            (r#"1,"ttl":5"#, r#""1,\"ttl\":5""#),
            ("é", r#""é""#),
        ] {
            assert_eq!(set(payload.as_bytes(), &[]).unwrap(), (value.to_owned(), None), "{payload}");
        }
    }

    #[test]
    fn content_type_header_overrides_detection() {
        let set_with =
            |payload: &str, kind: &str| set(payload.as_bytes(), &[("content-type", kind)]).map(|(value, _)| value);
        assert_eq!(set_with("12", "text/plain; charset=utf-8").unwrap(), r#""12""#);
        assert_eq!(set_with("12", "application/json").unwrap(), "12");
        assert!(set_with("Alice", "application/json").unwrap_err().message.contains("not JSON"));
    }

    #[test]
    fn ttl_header_takes_seconds_or_units_and_invalid_values_are_rejected() {
        let set_with = |ttl: &str| set(b"1", &[(TTL_HEADER, ttl)]).map(|(_, ttl)| ttl);
        assert_eq!(set_with("1.5").unwrap(), Some(Duration::from_millis(1500)));
        assert_eq!(set_with("1e2").unwrap(), Some(Duration::from_secs(100)));
        assert_eq!(set_with("5m").unwrap(), Some(Duration::from_secs(300)));

        for bad in ["0", "0s", "soon", "-1", "nan", "inf", "1e300", ""] {
            let rejected = set_with(bad).unwrap_err();
            assert!(
                rejected.code == "bad_request" && rejected.message.to_lowercase().contains("ttl"),
                "{bad}: {rejected}"
            );
        }
    }

    #[test]
    fn a_misspelled_header_is_rejected_with_the_right_name() {
        for (name, right, value) in [("Nats-Ring-Tll", TTL_HEADER, "60"), ("Consistancy", CONSISTENCY_HEADER, "quorum")]
        {
            assert!(set(b"1", &[(name, value)]).unwrap_err().message.contains(right), "{name}");

            set(b"1", &[(name, value), (right, value)]).unwrap();
            set(b"1", &[(name, "other"), ("Request-Id", "7f3a")]).unwrap();
        }
    }

    #[test]
    fn non_utf8_and_oversized_payloads_are_rejected() {
        assert_eq!(set(b"\xff\xfe", &[]).unwrap_err().code, "bad_request");
        assert_eq!(set(&[b'a'; 39], &[]).unwrap_err().code, "too_large");
        assert!(set(&[b'a'; 38], &[]).is_ok());
    }

    #[test]
    fn incr_accepts_a_number_an_empty_payload_or_an_object() {
        let translate =
            |payload: &'static str, headers: &[(String, String)]| body("incr", "k", payload.into(), headers, &LIMITS);
        for (payload, expected) in [
            ("", r#"{"key":"k","by":1}"#),
            (" -5\n", r#"{"key":"k","by":-5}"#),
            (r#"{"by":2,"ttl":1}"#, r#"{"key":"k","by":2,"ttl":1}"#),
        ] {
            assert_eq!(translate(payload, &[]).unwrap(), expected, "{payload}");
        }

        let ttl = [(TTL_HEADER.to_owned(), "1.5".to_owned())];
        assert_eq!(translate("7", &ttl).unwrap(), r#"{"key":"k","ttl":1.5,"by":7}"#);

        for bad in ["1e3", "one", "9223372036854775808", "\"1\""] {
            let rejected = translate(bad, &[]).unwrap_err();
            assert!(rejected.code == "bad_request" && rejected.message.contains("number"), "{bad}: {rejected}");
        }
    }

    #[test]
    fn other_operations_take_their_object_without_the_key() {
        let translate = |payload: &'static str| body("touch", "k", payload.into(), &[], &LIMITS);
        for (payload, expected) in
            [("", r#"{"key":"k"}"#), (" { } ", r#"{"key":"k"}"#), (r#"{ "ttl":1}"#, r#"{"key":"k","ttl":1}"#)]
        {
            assert_eq!(translate(payload).unwrap(), expected, "{payload}");
        }

        assert!(translate("60").is_err());
    }

    #[test]
    fn an_invalid_ttl_is_reported_under_the_name_of_its_header() {
        for (name, bad) in [(NEW_TTL_HEADER, "soon"), (NEW_TTL_HEADER, "-1"), (TTL_HEADER, "-1")] {
            let rejected = body("incr", "k", Bytes::new(), &[(name.to_owned(), bad.to_owned())], &LIMITS).unwrap_err();
            assert!(rejected.message.starts_with(&format!("header \"{name}\": ")), "{rejected}");
        }
    }
}
