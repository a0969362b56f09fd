//! Sends every field with every command: it must change the parsed request, or be rejected.

use bytes::Bytes;

use super::*;
use crate::cache::model::limits::Limits;
use crate::cache::protocol::json::RequestFields;
use crate::cache::protocol::keyed;
use crate::cache::protocol::misnamed_fields::reject_options_outside_body;
use crate::cache::protocol::table::{COMMANDS, find};

const LIMITS: Limits = Limits { max_value_bytes: 100 };

/// Everything that the owner takes from a request.
fn parsed(spec: &Spec, body: &[u8]) -> Result<String, ServiceError> {
    let fields = RequestFields::read(spec.name, body)?;
    let request = fields.parse_command(spec, &LIMITS)?;
    let key = fields.key(spec.name)?;
    let is_nearest = fields.reads_from_nearest()?;

    Ok(format!("{key:?} {:?} {:?} {:?} {is_nearest}", request.command, request.consistency, request.request_id))
}

/// The smallest valid request, with `extra` added or replacing a field.
fn body(spec: &Spec, extra: Option<(&str, &str)>) -> Vec<u8> {
    let mut fields = std::collections::BTreeMap::from([("key", r#""k""#)]);

    if spec.takes == Takes::Value {
        fields.insert("value", if spec.name == "merge" { "{}" } else { r#""e30=""# });
    }

    if spec.ttl == TakesTtl::Required {
        fields.insert("ttl", "1");
    }

    if spec.needs_permit {
        fields.insert("if_version", r#""1.1""#);
    }

    fields.extend(extra);
    let fields: Vec<_> = fields.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", fields.join(",")).into_bytes()
}

fn sample(field: &Field) -> &'static str {
    match field.name {
        "value" => r#"{"a":1}"#,
        "content_type" => r#""image/png""#,
        "encoding" => r#""base64""#,
        "tags" => r#"["shop"]"#,
        "if_version" => r#""4.17""#,
        "if_absent" | "all" => "true",
        "consistency" => r#""quorum""#,
        "read_from" => r#""nearest""#,
        "by" | "ttl" | "new_ttl" | "refresh" | "limit" | "cacheable" => "7",
        _ => r#""e30=""#,
    }
}

#[test]
fn every_json_field_changes_the_request_or_is_rejected() {
    for spec in &COMMANDS {
        let plain = parsed(spec, &body(spec, None)).unwrap();
        for field in &FIELDS {
            let case = format!("{} with {}", spec.name, field.name);
            match parsed(spec, &body(spec, Some((field.name, sample(field))))) {
                Ok(request) => assert!(field.is_taken_by(spec) && request != plain, "{case}"),
                Err(error) => {
                    let conflicts = field.name == "value_base64"
                        || spec.name == "merge" && ["content_type", "encoding"].contains(&field.name);
                    assert!(conflicts || !field.is_taken_by(spec), "{case}: {error}");
                    assert!(error.code == "bad_request" && error.message.contains(field.name), "{case}: {error}");
                }
            }
        }
    }
}

#[test]
fn zero_values_and_unknown_fields_are_ignored() {
    for spec in &COMMANDS {
        let plain = parsed(spec, &body(spec, None));
        let unused = FIELDS.iter().filter(|field| !field.is_taken_by(spec)).map(|field| field.name);
        for name in unused.chain(["comment", "found", "version"]) {
            for zero in ["null", "false", "\"\"", "[]"] {
                assert_eq!(parsed(spec, &body(spec, Some((name, zero)))), plain, "{} with {name}", spec.name);
            }
        }
    }

    let incr = find("incr").unwrap();
    assert!(parsed(incr, br#"{"key":"k","value":0,"by":2,"refresh":0}"#).is_ok());
    assert!(parsed(incr, br#"{"key":"k","content_type":"application/json"}"#).is_ok());
    assert!(parsed(incr, br#"{"key":"k","value":0}"#).is_err(), "adding 1 is not what was asked");
    assert!(parsed(incr, br#"{"key":"k","command":"delete"}"#).is_err());
}

#[test]
fn every_nats_header_changes_the_request_or_is_rejected() {
    for spec in &COMMANDS {
        let payload = match (spec.takes, spec.ttl == TakesTtl::Required, spec.needs_permit) {
            (Takes::Value, ..) => "{}",
            (_, true, _) => r#"{"ttl":1}"#,
            (.., true) => r#"{"if_version":"1.1"}"#,
            _ => "",
        };

        let send = |headers: &[(String, String)]| {
            parsed(spec, &keyed::body(spec.name, "k", Bytes::from(payload), headers, &LIMITS)?)
        };

        let plain = send(&[]).unwrap();
        for field in FIELDS.iter().filter(|field| !field.is_always_satisfied_by(spec)) {
            for header in field.headers {
                let value = if field.name == "consistency" { "quorum" } else { "7" };
                let request = send(&[((*header).to_owned(), value.to_owned())]);
                assert_ne!(request.as_ref(), Ok(&plain), "{} with {header}", spec.name);

                let beside_json = reject_options_outside_body(spec, br#"{"key":"k"}"#, [("header", *header)]);
                assert!(beside_json.is_err(), "{} with {header}", spec.name);
            }
        }
    }
}

#[test]
fn the_http_names_of_the_request_id_and_read_preference_are_accepted_over_nats() {
    for (command, name) in [("get", "Read-From"), ("delete", "Idempotency-Key")] {
        let headers = [(name.to_owned(), "nearest".to_owned())];
        keyed::body(command, "k", Bytes::new(), &headers, &LIMITS).unwrap();
        reject_options_outside_body(find(command).unwrap(), br#"{"key":"k"}"#, [("header", name)]).unwrap();
    }
}

#[test]
fn a_payload_with_a_content_type_is_stored_byte_for_byte() {
    let stored = |content_type: &str, payload: &'static [u8]| {
        let headers = [("Content-Type".to_owned(), content_type.to_owned())];
        let body = keyed::body("set", "k", Bytes::from(payload), &headers, &LIMITS).unwrap();
        let fields = RequestFields::read("set", &body).unwrap();
        let command = fields.parse_command(find("set").unwrap(), &LIMITS).unwrap().command;

        command.value().map(|(value, content_type)| (value.to_vec(), content_type.to_vec())).unwrap()
    };

    for (content_type, payload) in [("image/png", &b"\xef\xbb\xbf\xff\0 "[..]), ("text/html", b""), ("a/b+json", b" 1")]
    {
        assert_eq!(stored(content_type, payload), (payload.to_vec(), content_type.into()));
    }

    assert_eq!(stored("text/plain", b"\xef\xbb\xbfa").0, "\"\u{feff}a\"".as_bytes());
}
