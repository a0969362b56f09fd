//! Tests of the JSON that all front ends share: parsing, rejections and responses.

use super::*;
use crate::cache::model::encoding::check_json;
use crate::cache::protocol::command::{CacheResponse, FoundEntry};
use crate::cache::protocol::table::find;
use crate::service::ReplicationState;
use crate::types::{Epoch, NodeName, PartitionId};

const LIMITS: Limits = Limits { max_value_bytes: 40 };

fn parse<T>(operation: &str, body: &str, extract: impl Fn(&Bytes, &Command<'_>) -> T) -> Result<T, ServiceError> {
    let fields = RequestFields::read(operation, body.as_bytes())?;
    let key = fields.key(operation)?;
    Ok(extract(&key, &fields.parse_command(find(operation)?, &LIMITS)?.command))
}

fn version(sequence: u64) -> Version {
    Version { epoch: Epoch::new(4), sequence }
}

#[test]
fn a_value_is_kept_as_the_text_that_was_given() {
    for value in ["12345678901234567890.000", r#"{ "b":1, "a" : [1e3] }"#, "null", "\"\\u00e9\"", "-0"] {
        let stored = parse("set", &format!(r#"{{"key":"k","value": {value} }}"#), |_, command| {
            String::from_utf8(command.value().unwrap().0.to_vec()).unwrap()
        });

        assert_eq!(stored.unwrap(), value);
    }
}

#[test]
fn absent_null_and_zero_ttl_mean_none_and_unknown_fields_are_ignored() {
    let ttl = |fields: &str| {
        parse("set", &format!(r#"{{"key":"k\n","value":1{fields}}}"#), |key, command| match command {
            Command::Set { ttl_ms, .. } => (key.to_vec(), *ttl_ms),
            other => panic!("{other:?}"),
        })
    };

    for none in ["", r#","ttl":null"#, r#","ttl":0"#, r#","ttl":0.0,"colour":"red""#] {
        assert_eq!(ttl(none).unwrap(), (b"k\n".to_vec(), None));
    }

    for fields in [r#","ttl":1.25"#, r#","TTL":1.25"#] {
        assert_eq!(ttl(fields).unwrap().1, Some(1250));
    }

    for misnamed in ["ex", "EX", "expires", "expire_in", "max-age", "ttl_ms"] {
        let rejected = ttl(&format!(r#","{misnamed}":60"#)).unwrap_err();
        assert!(rejected.message.contains(misnamed) && rejected.message.contains("\"ttl\""), "{rejected}");
    }

    assert!(parse("delete", r#"{"key":"k","expires":1}"#, |_, _| ()).is_ok(), "delete takes no TTL");
}

#[test]
fn conditions_are_one_version_several_or_absence() {
    let condition_of = |fields: &str| {
        parse("set", &format!(r#"{{"key":"k","value":1{fields}}}"#), |_, command| command.condition().clone()).unwrap()
    };

    assert_eq!(condition_of(""), Condition::NONE);
    assert_eq!(condition_of(r#","if_version":null,"if_absent":false"#), Condition::NONE);
    assert_eq!(condition_of(r#","if_absent":true"#), Condition::if_absent());
    assert_eq!(condition_of(r#","if_version":"4.1""#), Condition::if_version(version(1)));

    let both = Some(Matching::OneOf(vec![version(1), version(2)]));
    assert_eq!(condition_of(r#","if_version":["4.1","4.2"]"#).if_match, both);
    assert_eq!(RequestFields::read_without_key("delete", b" ").unwrap().condition().unwrap(), Condition::NONE);

    for bad in [r#"{"key":"k"}"#, r#"{"key":"k","ttl":0}"#, r#"{"key":"k","ttl":null}"#, r#"{"key":"k","ttl":-1}"#] {
        assert!(parse("touch", bad, |_, _| ()).unwrap_err().message.contains("\"ttl\""), "{bad}");
    }

    let many = format!(r#"{{"key":"k","if_version":[{}]}}"#, vec!["\"4.1\""; 65].join(","));
    assert!(parse("delete", &many, |_, _| ()).unwrap_err().message.contains("65 versions"));
}

#[test]
fn the_increment_defaults_to_one_and_may_have_a_fraction() {
    let by = |fields: &str| {
        parse("incr", &format!(r#"{{"key":"k"{fields}}}"#), |_, command| match command {
            Command::Add { by, ttl_ms, new_ttl_ms } => (by.to_string(), *ttl_ms, *new_ttl_ms),
            other => panic!("{other:?}"),
        })
    };

    for (fields, expected) in [
        ("", ("1", None, None)),
        (r#","by":null"#, ("1", None, None)),
        (r#","by":-9223372036854775808,"ttl":1.5"#, ("-9223372036854775808", Some(1500), None)),
        (r#","by":2.50,"new_ttl":60"#, ("2.5", None, Some(60_000))),
    ] {
        let (by, ttl, new_ttl) = by(fields).unwrap();
        assert_eq!((&by[..], ttl, new_ttl), expected, "{fields}");
    }

    for bad in ["1e3", "\"1\"", "true", "[1]", "9223372036854775808"] {
        let rejected = by(&format!(r#","by":{bad}"#)).unwrap_err();
        assert!(rejected.code == "bad_request" && rejected.message.contains("field \"by\""), "{bad}: {rejected}");
    }

    let rejected = by(r#","by":0.0033333333333333335"#).unwrap_err();
    assert!(rejected.message.contains("at most 18 decimal places (this one has 19)"), "{rejected}");
}

#[test]
fn bad_bodies_are_rejected_with_the_field_and_the_reason() {
    let cases = [
        (r#"{"key":"k","value":1,"if_version":7}"#, "bad_request", "\"if_version\": expected a version"),
        (r#"{"key":"k","value":1,"if_version":"7"}"#, "bad_request", "\"if_version\" is '7': invalid version"),
        (r#"{"key":"k","value":1,"if_version":["4.1","x"]}"#, "bad_request", "\"if_version\" is 'x'"),
        (r#"{"key":"k","value":1,"if_absent":1}"#, "bad_request", "\"if_absent\": expected true or false"),
        ("", "bad_request", "JSON object"),
        ("[\"k\",1,2]", "bad_request", "JSON object"),
        ("{\"key\":\"k\"", "bad_request", "EOF"),
        (r#"{"value":1}"#, "bad_request", "\"key\" is missing"),
        (r#"{"key":"k"}"#, "bad_request", "\"value\" is missing"),
        (r#"{"key":"","value":1}"#, "bad_request", "\"key\" is empty"),
        (r#"{"key":7,"value":1}"#, "bad_request", "\"key\": expected a string, got a number (7)"),
        (r#"{"key":null,"value":1}"#, "bad_request", "\"key\": expected a string, got null"),
        (r#"{"key":"\ud83d","value":1}"#, "bad_request", "surrogate"),
        (r#"{"key":"k","key":"l","value":1}"#, "bad_request", "duplicate field `key`"),
        (r#"{"key":"k","value":1,"ttl":"60"}"#, "bad_request", "\"ttl\": expected a number of seconds or a duration"),
        (r#"{"key":"k","value":1,"ttl":true}"#, "bad_request", "got a boolean (true)"),
        (r#"{"key":"k","value":1,"ttl":-1}"#, "bad_request", "\"ttl\": -1.0 s is outside"),
        (r#"{"key":"k","value":1,"ttl":1e300}"#, "bad_request", "\"ttl\": 1e300 s"),
        (r#"{"key":"k","value":1,"ttl":1e999}"#, "bad_request", "\"ttl\": inf s"),
        (r#"{"key":"k","value":1,"ttl":315360001}"#, "bad_request", "315360000 s (10 years)"),
        (r#"{"key":"k","value":"0123456789012345678901234567890123456789"}"#, "too_large", "42 bytes"),
    ];

    for (body, code, fragment) in cases {
        let rejected = parse("set", body, |_, _| ()).unwrap_err();
        assert_eq!(rejected.code, code, "{body}: {rejected}");
        assert!(rejected.message.contains(fragment), "{body}: {rejected}");
    }

    let long = format!(r#"{{"key":"{}","value":1}}"#, "k".repeat(1025));
    assert_eq!(parse("set", &long, |_, _| ()).unwrap_err().code, "too_large");
    assert!(parse("get", "{}", |_, _| ()).unwrap_err().message.starts_with("get: "));
    assert!(parse("get-or-set", r#"{"key":"k","value":1,"if_absent":true}"#, |_, _| ()).is_err());
}

#[test]
fn a_byte_order_mark_is_accepted_and_other_encodings_are_rejected() {
    assert!(parse("get", "\u{feff}{\"key\":\"k\"}", |_, _| ()).is_ok());

    for (bytes, fragment) in
        [(&b"\xff\xfe{\0"[..], "not UTF-8"), (b"{\0\"\0k\0", "column 2"), (b"\x1f\x8b\x08", "not UTF-8")]
    {
        let read = RequestFields::read("get", bytes).map(drop);
        for rejected in [read.unwrap_err(), check_json(bytes).unwrap_err()] {
            assert!(rejected.message.contains(fragment), "{rejected}");
        }
    }
}

#[test]
fn responses_have_the_documented_json_fields() {
    let node = NodeName::new("node-2").unwrap();
    let version = Version { epoch: Epoch::new(3), sequence: 9 };
    let origin = ResponseOrigin { node: &node, partition: PartitionId::new(0), replicas: ReplicationState::ONE };
    let encode = |command: &Command<'_>, response: &CacheResponse<'_>| {
        String::from_utf8(render_response(command, response, &origin).to_vec()).unwrap()
    };

    let render_found = |value: &[u8], content_type: &[u8]| {
        let found = FoundEntry { value, content_type, version, age_ms: 0, remaining_ttl_ms: None };
        encode(&Command::Get, &CacheResponse::Got(Some(found)))
    };

    let found_response = |middle: &str| format!(r#"{{"found":true,{middle},"node":"node-2","version":"3.9"}}"#);
    assert_eq!(render_found(br#"{"a":1}"#, b""), found_response(r#""value":{"a":1}"#));
    assert_eq!(render_found(b"[1]", b"x/y+json"), found_response(r#""value":[1]"#));
    assert_eq!(render_found(b"a\"b", b"text/plain"), found_response(r#""value":"a\"b","content_type":"text/plain""#));

    for (value, content_type) in
        [(&b"\xff\0"[..], "text/plain"), (b"\xff\0", "image/png"), (b"\xff\0", "text/plain; charset=utf-16le")]
    {
        let base64 = format!(r#""value":"/wA=","content_type":"{content_type}","encoding":"base64""#);
        assert_eq!(render_found(value, content_type.as_bytes()), found_response(&base64));
    }

    let condition = Condition::NONE;
    for (command, response, expected) in [
        (
            Command::Touch { ttl_ms: 1, condition: condition.clone() },
            CacheResponse::Changed(Some(version)),
            r#""touched":true"#,
        ),
        (Command::Persist { condition: condition.clone() }, CacheResponse::Changed(None), r#""persisted":false"#),
        (Command::Get, CacheResponse::Got(None), r#""found":false"#),
        (Command::Take { condition }, CacheResponse::Replaced { old: None, version }, r#""found":false"#),
        (Command::Exists, CacheResponse::Exists(true), r#""exists":true"#),
        (Command::Increment { by: 1, ttl_ms: None }, CacheResponse::Incremented { value: 7, version }, r#""value":7"#),
    ] {
        let has_version =
            !matches!(response, CacheResponse::Changed(None) | CacheResponse::Got(_) | CacheResponse::Exists(_));
        let version = if has_version { r#","version":"3.9""# } else { "" };
        assert_eq!(encode(&command, &response), format!(r#"{{{expected},"node":"node-2"{version}}}"#));
    }
}

#[test]
fn a_misspelling_is_rejected_only_if_the_field_is_absent_and_the_value_fits() {
    for (operation, names, right, value) in [
        ("incr", &["amount", "delta", "increment", "step", "By"][..], "by", "10"),
        ("incr", &["new_tll"], "new_ttl", "60"),
        ("incr", &["requestId", "reqeust_id", "idempotency_key"], "request_id", r#""7f3a""#),
        ("set", &["tll", "ttl_secs"], "ttl", "60"),
        ("set", &["tll"], "ttl", r#""5m""#),
        ("set", &["if_absnet"], "if_absent", "true"),
        ("set", &["if_verison"], "if_version", r#""4.17""#),
        ("set", &["tgas"], "tags", r#"["a"]"#),
        ("set", &["contentType"], "content_type", r#""text/html""#),
        ("set", &["encodng"], "encoding", r#""base64""#),
        ("get", &["consistancy"], "consistency", r#""quorum""#),
        ("get-or-load", &["refesh"], "refresh", "5"),
    ] {
        let required = if operation == "set" { r#""key":"k","value":"e30=""# } else { r#""key":"k""# };
        let send = |fields: String| parse(operation, &format!("{{{required},{fields}}}"), |_, _| ());

        for name in names {
            let rejected = send(format!(r#""{name}":{value}"#)).unwrap_err();
            let unit = if right == "ttl" { " Its unit is seconds" } else { "" };
            assert_eq!(rejected.message, format!(r#"unknown field "{name}"; did you mean the field "{right}"?{unit}"#));

            send(format!(r#""{name}":{value},"{right}":{value}"#)).unwrap();
            send(format!(r#""{name}":{{"a":1}}"#)).unwrap();
            send(format!(r#""{name}":null"#)).unwrap();
        }
    }
}

#[test]
fn a_week_in_milliseconds_is_rejected_with_the_right_name_and_unit() {
    let rejected = parse("set", r#"{"key":"k","value":1,"ttlMillis":604800000}"#, |_, _| ()).unwrap_err();

    assert!(rejected.message.ends_with(r#""ttl"? Its unit is seconds"#), "{rejected}");
}

#[test]
fn ordinary_words_near_a_field_name_are_ignored() {
    for (operation, fields) in [
        ("incr", r#""buy":1,"my":2,"b":3,"step":"checkout""#),
        ("set", r#""value":1,"amount":10,"tel":5551234,"tls":1,"etl":2,"tabs":["a"],"flags":["a"]"#),
        ("set", r#""value":1,"version":"4.17","ip_version":"4.1","is_absent":true,"consistent":true"#),
        ("delete", r#""request":"a","requested":"today","requester":"bob","request_ip":"::1","tll":5"#),
        ("get-or-load", r#""refreshed":5"#),
        ("get", r#""requestId":"7f3a""#),
    ] {
        parse(operation, &format!(r#"{{"key":"k",{fields}}}"#), |_, _| ()).unwrap();
    }
}
