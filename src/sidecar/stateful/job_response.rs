//! Decodes the body of a successful response to a job as it arrives: a sequence of JSON objects, each with a `progress`
//! or, in the last, the `result`. Does no I/O. Start at `JobDecoder::push`.
//!
//! serde_json cannot resume in the middle of a value, so an `ObjectScanner` first finds the end of each object.

use bytes::Bytes;
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::contract::parse_object;
use crate::sidecar::json::without_byte_order_mark;

/// Twice the limit for a result, as for the response to a turn. A larger object is scanned, but not kept.
const OBJECT_MAX_BYTES: usize = 1536 * 1024;
/// An error quotes this much of the text that is not an object.
const STRAY_MAX_BYTES: usize = 200;

/// A report of progress.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProgressReport<'a> {
    Json(&'a str),
    /// With its size in bytes.
    TooLarge(usize),
}

/// How a response has ended without a result.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MissingResult {
    Invalid(String),
    TooLarge,
}

/// The JSON of each field that is present, even if it is null.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct JobObject<'a> {
    #[serde(default, borrow, deserialize_with = "present")]
    progress: Option<&'a str>,
    #[serde(default, borrow, deserialize_with = "present")]
    result: Option<&'a str>,
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de str>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(|value| Some(value.get()))
}

/// Follows the nesting of one object.
#[derive(Default)]
struct ObjectScanner {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    /// The number of these bytes that complete the object, if it ends within them.
    fn find_end(&mut self, bytes: &[u8]) -> Option<usize> {
        for (index, byte) in bytes.iter().enumerate() {
            match (self.is_in_string, byte) {
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (_, b'"') => self.is_in_string = !self.is_in_string,
                (false, b'{') => self.depth += 1,
                (false, b'}') => self.depth -= 1,
                _ => {}
            }

            if self.depth == 0 {
                return Some(index + 1);
            }
        }

        None
    }
}

/// The last complete object. Its meaning can depend on whether another follows.
#[derive(Default)]
enum LastObject {
    #[default]
    None,
    Progress,
    /// A null result, or else a null progress or a heartbeat.
    Empty,
    NullResult,
    Result(Bytes),
    /// A result or else a progress, with its size in bytes.
    TooLarge(usize),
}

#[derive(Default)]
pub(super) struct JobDecoder {
    scanner: ObjectScanner,
    /// The start of the current object.
    object: Vec<u8>,
    object_bytes: usize,
    /// The text since the last object, from the first byte that is neither a space nor the start of an object.
    stray: Vec<u8>,
    last: LastObject,
}

impl JobDecoder {
    /// Decodes the next bytes of the body. The outcome does not depend on how the body is divided.
    ///
    /// # Errors
    /// Why the response is invalid.
    pub(super) fn push(&mut self, mut bytes: &[u8], report: &mut impl FnMut(ProgressReport<'_>)) -> Result<(), String> {
        loop {
            if self.object_bytes == 0 {
                bytes = self.skip_to_object(bytes)?;
            }

            if bytes.is_empty() {
                return Ok(());
            }

            let end = self.scanner.find_end(bytes);
            let (part, rest) = bytes.split_at(end.unwrap_or(bytes.len()));
            bytes = rest;

            self.object_bytes += part.len();
            if self.object_bytes <= OBJECT_MAX_BYTES {
                self.object.extend_from_slice(part);
            }

            if end.is_some() {
                self.finish_object(report)?;
            }
        }
    }

    /// Returns the bytes from the start of the next object.
    fn skip_to_object<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], String> {
        while let [byte, rest @ ..] = bytes {
            let has_stray_text = !without_byte_order_mark(&self.stray).is_empty();

            match byte {
                b'{' if !has_stray_text => {
                    self.stray.clear();
                    break;
                }
                _ if byte.is_ascii_whitespace() && !has_stray_text => {}
                _ if self.stray.len() == STRAY_MAX_BYTES => return Err(self.describe_stray_text()),
                _ => self.stray.push(*byte),
            }

            bytes = rest;
        }

        Ok(bytes)
    }

    fn describe_stray_text(&self) -> String {
        let text = String::from_utf8_lossy(without_byte_order_mark(&self.stray).trim_ascii());

        format!(r#"'{}' is not a JSON object such as {{"result": 1}}"#, text.replace(char::is_control, " "))
    }

    fn finish_object(&mut self, report: &mut impl FnMut(ProgressReport<'_>)) -> Result<(), String> {
        let object = std::mem::take(&mut self.object);
        let object_bytes = std::mem::take(&mut self.object_bytes);

        match self.last {
            LastObject::Result(_) => return Err("another object follows the result".to_owned()),
            LastObject::TooLarge(bytes) => report(ProgressReport::TooLarge(bytes)),
            LastObject::None | LastObject::Progress | LastObject::Empty | LastObject::NullResult => {}
        }

        if object_bytes > OBJECT_MAX_BYTES {
            self.skip_object(&object, object_bytes, report);
            return Ok(());
        }

        let fields: JobObject<'_> = parse_object(&object)?;
        let [progress, result] = [fields.progress, fields.result].map(|json| json.filter(|json| *json != "null"));

        if let Some(progress) = progress {
            report(ProgressReport::Json(progress));
        }

        self.last = match (progress, result) {
            (_, Some(result)) => LastObject::Result(Bytes::copy_from_slice(result.as_bytes())),
            (Some(_), None) => LastObject::Progress,
            (None, None) if fields.progress.is_none() && fields.result.is_some() => LastObject::NullResult,
            (None, None) => LastObject::Empty,
        };

        Ok(())
    }

    /// Handles an object of which only the `start` was kept.
    fn skip_object(&mut self, start: &[u8], object_bytes: usize, report: &mut impl FnMut(ProgressReport<'_>)) {
        const FIELD: &[u8] = br#""result""#;

        if start.windows(FIELD.len()).any(|window| window == FIELD) {
            self.last = LastObject::TooLarge(object_bytes);
        } else {
            self.last = LastObject::Progress;
            report(ProgressReport::TooLarge(object_bytes));
        }
    }

    pub(super) fn has_result(&self) -> bool {
        matches!(self.last, LastObject::Result(_) | LastObject::NullResult)
    }

    /// Returns the result as JSON. `is_terminated` says that the end of the body cannot be that of a crashed worker.
    pub(super) fn finish(self, is_terminated: bool) -> Result<Bytes, MissingResult> {
        let invalid = |reason: &str| Err(MissingResult::Invalid(reason.to_owned()));
        let null = Ok(Bytes::from_static(b"null"));

        if self.object_bytes > 0 {
            return invalid("it ends in the middle of a JSON object");
        }

        match (without_byte_order_mark(&self.stray).trim_ascii(), &self.last) {
            // Frameworks send this for a handler that returns nothing.
            (b"null", LastObject::None) => null,
            ([_, ..], _) => invalid(&self.describe_stray_text()),
            (_, LastObject::None | LastObject::Empty) if !is_terminated => {
                invalid(r#"the connection closed without {"result": ...} or a Content-Length"#)
            }
            (_, LastObject::None | LastObject::Empty | LastObject::NullResult) => null,
            (_, LastObject::Progress) => invalid(r#"it ends after a progress, without {"result": ...}"#),
            (_, LastObject::Result(result)) => Ok(result.clone()),
            (_, LastObject::TooLarge(_)) => Err(MissingResult::TooLarge),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::{Config, RngSeed};
    use serde_json::json;

    use super::*;

    /// The reports of progress, and the result.
    fn decode(body: &[u8], chunk_bytes: usize) -> (Vec<String>, Result<Bytes, MissingResult>) {
        let mut decoder = JobDecoder::default();
        let mut reports = Vec::new();
        let mut report = |progress: ProgressReport<'_>| match progress {
            ProgressReport::Json(json) => reports.push(json.to_owned()),
            ProgressReport::TooLarge(_) => reports.push("skipped".to_owned()),
        };

        let pushed = body.chunks(chunk_bytes).try_for_each(|chunk| decoder.push(chunk, &mut report));
        (reports, pushed.map_err(MissingResult::Invalid).and_then(|()| decoder.finish(true)))
    }

    #[test]
    fn progress_and_result_keep_their_text_with_any_separator() {
        let body = "\u{feff}\n{\"progress\":\"}\\\"{\"}{\"progress\":null}\r\n{\n\"progress\": 1.10,\n\"result\":null} \
                    {\"progress\":null,\"result\":{\"a\": 12345678901234567890123}}\n";

        for chunk_bytes in [1, 7, 1000] {
            let (reports, result) = decode(body.as_bytes(), chunk_bytes);

            assert_eq!(reports, [r#""}\"{""#, "1.10"]);
            assert_eq!(result.unwrap(), r#"{"a": 12345678901234567890123}"#);
        }
    }

    #[test]
    fn a_response_without_content_has_a_null_result_unless_a_crash_may_have_ended_it() {
        for body in ["", "\n", "null\n", "{}", r#"{"result":null}"#, r#"{"progress":1}{"progress":null,"result":null}"#]
        {
            assert_eq!(decode(body.as_bytes(), 2).1.unwrap(), "null", "{body}");
        }

        for (body, is_result) in [
            ("", false),
            ("{}", false),
            (r#"{"progress":1}{"progress":null}"#, false),
            (r#"{"progress":null,"result":null}"#, false),
            (r#"{"progress":1}{"result": null }"#, true),
        ] {
            let mut decoder = JobDecoder::default();
            decoder.push(body.as_bytes(), &mut |_| {}).unwrap();

            assert_eq!(decoder.finish(false).is_ok(), is_result, "{body}");
        }
    }

    #[test]
    fn any_other_end_is_invalid_with_its_cause() {
        for (body, cause) in [
            (r#"{"progress":1}"#, "ends after a progress"),
            (r#"{"progress":1}{"resu"#, "in the middle"),
            ("{\"progress\":1}\nno such card\n", "'no such card' is not a JSON object"),
            ("{\"result\":1}\ncannot commit\n", "'cannot commit' is not a JSON object"),
            (r#"{"result":1}{"result":2}"#, "follows the result"),
            (r#"{"status":"paid"}"#, "unknown field `status`, expected `progress` or `result`"),
            (r#"data: {"result":1}"#, "'data: {"),
            (r#"[{"result":1}]"#, "is not a JSON object"),
            (r#"{"progress":1}null"#, "'null' is not"),
            (r#"{"result":NaN}"#, "NaN"),
        ] {
            let (_, result) = decode(body.as_bytes(), 3);
            assert!(
                matches!(&result, Err(MissingResult::Invalid(reason)) if reason.contains(cause)),
                "{body}: {result:?}"
            );
        }
    }

    #[test]
    fn a_huge_progress_is_skipped_and_a_huge_result_is_too_large() {
        let huge = "x".repeat(OBJECT_MAX_BYTES);

        let body = format!(r#"{{"progress":"{huge}"}}{{"result":1}}"#);
        assert_eq!(decode(body.as_bytes(), 8192), (vec!["skipped".to_owned()], Ok("1".into())));

        let body = format!(r#"{{"progress":"{huge}"}}"#);
        assert!(matches!(decode(body.as_bytes(), 8192).1, Err(MissingResult::Invalid(_))));

        let body = format!(r#"{{"progress":null,"result":"{huge}"}}"#);
        assert_eq!(decode(body.as_bytes(), 8192), (vec![], Err(MissingResult::TooLarge)));
    }

    proptest! {
        #![proptest_config(Config { cases: 2048, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn any_body_has_the_same_outcome_however_it_is_divided(
            body in r#"(\{"progress":|\{"result":|\{\}|null|1\}|[{}\[\]"\\, \n1é\u{feff}]){0,14}"#,
            chunk_bytes in 1..9_usize,
        ) {
            let (reports, result) = decode(body.as_bytes(), chunk_bytes);
            prop_assert!(result.iter().all(|json| serde_json::from_slice::<&RawValue>(json).is_ok()));
            prop_assert_eq!((reports, result), decode(body.as_bytes(), 1000));
        }

        #[test]
        fn any_texts_pass_unchanged(texts in proptest::collection::vec(r#"[{}"\\a\n]{0,6}"#, 0..4), chunk_bytes in 1..9_usize) {
            let progress = texts.iter().map(|text| json!({ "progress": text }).to_string());
            let body: String = progress.chain([json!({ "result": texts }).to_string()]).collect();

            let expected = texts.iter().map(|text| json!(text).to_string()).collect();
            prop_assert_eq!(decode(body.as_bytes(), chunk_bytes), (expected, Ok(json!(texts).to_string().into())));
        }
    }
}
