//! Parses the TTLs and values given on the command line or on stdin, and warns about likely mistakes.

use std::io::Read;
use std::time::Duration;

use crate::cache::MAX_TTL_SECONDS;
use crate::cli::common::exit::{CliError, Code};
use crate::types::{JsonText, strip_bom};

/// Bounds the memory used to read stdin. It is not the limit on a value's size, which NATS's `max_payload` sets.
const STDIN_MAX_BYTES: u64 = 64 * 1024 * 1024;

/// Parses a TTL: a duration or a number of seconds.
pub(in crate::cli) fn parse_ttl(text: &str) -> Result<Duration, String> {
    // `humantime` reads `M` as months, which users rarely mean.
    if text.trim_end().ends_with('M') {
        return Err("the unit M is ambiguous: use 5m for minutes or 5months for months".to_owned());
    }

    let seconds = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());

    // On the wire 0 means no expiry, so an entry meant to expire at once would never expire.
    let ttl = seconds.or_else(|| crate::types::parse_duration(text).ok()).filter(|ttl| !ttl.is_zero());
    let ttl =
        ttl.ok_or_else(|| "expected a duration above 0, such as 90s, 5m or 1h30m, or a number of seconds".to_owned())?;
    let max_ttl = Duration::from_secs(MAX_TTL_SECONDS);

    // `humantime`'s years have 365.25 days, so `10y` is 2.5 days over the maximum. Accept up to three extra days, and
    // clamp the result.
    if ttl >= max_ttl + Duration::from_secs(3 * 24 * 3600) {
        return Err("expected at most 10 years (3650d)".to_owned());
    }

    Ok(ttl.min(max_ttl))
}

/// Returns the value as JSON: unchanged if it is valid JSON, otherwise as a JSON string. `-` reads stdin.
pub(super) fn parse_value(argument: &str, stdin: impl Read, must_be_json: bool) -> Result<String, CliError> {
    let text = if argument == "-" { read_stdin(stdin)? } else { argument.to_owned() };

    // A leading byte order mark is no part of a JSON value, but it is part of a text.
    let error = match JsonText::parse(strip_bom(text.as_bytes())) {
        Ok(json) => return Ok(json.as_str().to_owned()),
        Err(error) => error,
    };

    if must_be_json {
        return Err(CliError::new(
            Code::Usage,
            format!("the value is not valid JSON ({error}): correct it or omit --value-json"),
        ));
    }

    if looks_like_json(&text) {
        eprintln!("nats-ring: the value is not valid JSON ({error}); treating it as text");
    }

    serde_json::to_string(&text).map_err(|error| CliError::internal("cannot encode the value", error))
}

/// Whether the text starts like a JSON object or array.
fn looks_like_json(text: &str) -> bool {
    text.trim_prefix('\u{feff}').trim_start().starts_with(['{', '['])
}

/// Warns on stderr if a selection looks like a wildcard pattern. This is no error, because `*` is legal in a key.
pub(in crate::cli) fn warn_if_pattern(key_or_prefix: Option<&str>, tag: Option<&str>) {
    if let Some(advice) = pattern_advice(key_or_prefix, tag) {
        eprintln!("nats-ring: patterns are not supported, so '*' matches only itself; {advice}");
    }
}

/// Only `*` marks a pattern: `?` and `[` are common in keys that are URLs.
fn pattern_advice(key_or_prefix: Option<&str>, tag: Option<&str>) -> Option<String> {
    match key_or_prefix.and_then(|text| text.split_once('*')) {
        Some((prefix, "")) if !prefix.is_empty() => Some(format!("use --prefix '{}'", prefix.escape_debug())),
        // No prefix is equivalent, and a wider one would invalidate more than was meant.
        Some(_) => Some("see --help for the ways to select keys".to_owned()),
        None => tag?.contains('*').then(|| "give --tag one complete tag".to_owned()),
    }
}

/// Returns the exact bytes of a value. `-` reads stdin.
pub(super) fn parse_bytes(argument: &str, stdin: impl Read) -> Result<Vec<u8>, CliError> {
    if argument == "-" { read_stdin_bytes(stdin) } else { Ok(argument.into()) }
}

fn stdin_error(reason: String) -> CliError {
    CliError::new(Code::Usage, format!("cannot read the value from stdin: {reason}"))
}

fn read_stdin_bytes(stdin: impl Read) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    let read = stdin.take(STDIN_MAX_BYTES).read_to_end(&mut bytes).map_err(|error| stdin_error(error.to_string()))?;
    if u64::try_from(read).is_ok_and(|read| read == STDIN_MAX_BYTES) {
        return Err(stdin_error(format!("the input must be smaller than {STDIN_MAX_BYTES} bytes")));
    }

    Ok(bytes)
}

/// Reads all of stdin as text and removes one trailing newline.
fn read_stdin(stdin: impl Read) -> Result<String, CliError> {
    let mut text = String::from_utf8(read_stdin_bytes(stdin)?).map_err(|_| {
        stdin_error("the input is not UTF-8; convert it, or store bytes with --content-type".to_owned())
    })?;

    let newline_len = if text.ends_with("\r\n") { 2 } else { usize::from(text.ends_with('\n')) };
    text.truncate(text.len() - newline_len);
    Ok(text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn value_of(argument: &str, stdin: &str) -> String {
        parse_value(argument, stdin.as_bytes(), false).unwrap()
    }

    #[test]
    fn a_value_is_json_where_it_is_json_and_else_text() {
        for (argument, json) in [
            ("42", "42"),
            ("12345678901234567890.10", "12345678901234567890.10"),
            ("{\"a\":1}", "{\"a\":1}"),
            ("\u{feff}{\"a\":1}", "{\"a\":1}"),
            ("\"42\"", "\"42\""),
            ("null", "null"),
            (r#"{"$serde_json::private::RawValue":"1"}"#, r#"{"$serde_json::private::RawValue":"1"}"#),
            ("Alice", "\"Alice\""),
            ("{oops", "\"{oops\""),
            ("", "\"\""),
        ] {
            assert_eq!(value_of(argument, ""), json);
        }

        assert!(parse_value("[1,]", &b""[..], true).unwrap_err().message.contains("column 4"));
    }

    #[test]
    fn only_text_that_starts_with_a_bracket_looks_like_json() {
        for text in ["[1,]", "\u{feff} {a}"] {
            assert!(looks_like_json(text), "{text:?}");
        }

        for text in ["", "#fff", "// a\n{}", "See [1]"] {
            assert!(!looks_like_json(text), "{text:?}");
        }
    }

    #[test]
    fn a_prefix_is_suggested_only_if_it_is_equivalent_to_the_pattern() {
        assert_eq!(pattern_advice(Some("page:?a=*"), None).unwrap(), "use --prefix 'page:?a='");
        for pattern in ["*", "*:1", "user:*:name"] {
            assert!(!pattern_advice(Some(pattern), None).unwrap().contains("--prefix"), "{pattern}");
        }

        assert!(pattern_advice(None, Some("product:*")).unwrap().contains("--tag"));
        assert_eq!(pattern_advice(Some("page:?a[0]="), Some("shop")), None);
    }

    #[test]
    fn bytes_and_text_are_kept_as_given() {
        assert_eq!(parse_bytes("-", &b"\xff\0\r\n"[..]).unwrap(), b"\xff\0\r\n");
        assert_eq!(parse_bytes(" 42", &b""[..]).unwrap(), b" 42");
        assert_eq!(value_of("\u{feff}a", ""), "\"\u{feff}a\"");
    }

    #[test]
    fn stdin_loses_one_line_end_and_no_more() {
        assert_eq!(value_of("-", "line\n"), "\"line\"");
        assert_eq!(value_of("-", "line\r\n"), "\"line\"");
        assert_eq!(value_of("-", "two\n\n"), "\"two\\n\"");
        assert_eq!(value_of("-", "[1,\n2]\n"), "[1,\n2]");

        for (bytes, names) in [(&b"\xff"[..], "UTF-8"), (b"\xff\xfe1\0", "--content-type")] {
            let error = parse_value("-", bytes, false).unwrap_err();
            assert!(error.code == Code::Usage && error.message.contains(names), "{error}");
        }
    }

    #[test]
    fn a_ttl_is_a_duration_or_a_number_of_seconds() {
        let ten_years = MAX_TTL_SECONDS as f64;
        for (text, seconds) in
            [("90", 90.0), ("1.5", 1.5), ("90s", 90.0), ("5m", 300.0), ("1h 30m", 5400.0), ("10y", ten_years)]
        {
            assert_eq!(parse_ttl(text).unwrap(), Duration::from_secs_f64(seconds), "{text}");
        }

        for text in ["-1", "soon", "", "inf", "0", "0s", "5M", "36500d"] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
    }
}
