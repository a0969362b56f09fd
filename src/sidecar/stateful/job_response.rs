//! Decodes the body of a successful response to a job as it arrives: a sequence of JSON objects, each with a `progress`
//! or, in the last, the `result`. Does no I/O. Start at `JobDecoder::push`.
//!
//! serde_json cannot resume in the middle of a value, so an `ObjectScanner` first finds the end of each object. It also
//! finds the fields, so that no more of a value is kept than its limit.

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

use super::contract::parse_object;
use crate::state::{CHANGE_MAX_BYTES, PROGRESS_MAX_BYTES};
use crate::types::{JsonText, strip_bom};

/// For the white space around a value, and the names of fields.
const SPACE_MAX_BYTES: usize = 1024;
/// The most that an object without a result needs.
pub(super) const PROGRESS_OBJECT_MAX_BYTES: usize = PROGRESS_MAX_BYTES + 2 * SPACE_MAX_BYTES;
pub(super) const OBJECT_MAX_BYTES: usize = PROGRESS_OBJECT_MAX_BYTES + CHANGE_MAX_BYTES + SPACE_MAX_BYTES;
/// An error quotes this much of the text that is not an object.
const STRAY_MAX_BYTES: usize = 200;

/// A report of progress.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ProgressReport<'a> {
    Json(&'a str),
    /// With its size in bytes.
    TooLarge(usize),
}

/// Why a response has no result.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum MissingResult {
    Invalid(String),
    /// With the bytes of the result so far.
    TooLarge(usize),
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
    JsonText::deserialize(deserializer).map(|value| Some(value.as_str()))
}

/// A byte that structures the fields of an object.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Delimiter {
    Colon,
    Comma,
    End,
}

/// Follows the nesting of one object.
#[derive(Default)]
struct ObjectScanner {
    braces: usize,
    brackets: isize,
    is_in_string: bool,
    is_escaped: bool,
}

impl ObjectScanner {
    /// Consumes the bytes up to and including the next delimiter, and returns that with its index.
    fn find_delimiter(&mut self, bytes: &[u8]) -> Option<(usize, Delimiter)> {
        for (index, byte) in bytes.iter().enumerate() {
            let is_top_level = self.braces == 1 && self.brackets == 0;

            match (self.is_in_string, byte) {
                (true, _) if self.is_escaped => self.is_escaped = false,
                (true, b'\\') => self.is_escaped = true,
                (_, b'"') => self.is_in_string = !self.is_in_string,
                (false, b'{') => self.braces += 1,
                (false, b'}') => self.braces -= 1,
                (false, b'[') => self.brackets += 1,
                (false, b']') => self.brackets -= 1,
                (false, b':') if is_top_level => return Some((index, Delimiter::Colon)),
                (false, b',') if is_top_level => return Some((index, Delimiter::Comma)),
                _ => {}
            }

            if self.braces == 0 {
                return Some((index, Delimiter::End));
            }
        }

        None
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldName {
    Progress,
    Result,
}

/// A known field whose value is arriving.
struct OpenField {
    name: FieldName,
    /// The index of the value in the object's text.
    start: usize,
    /// Including those that were not kept.
    bytes: usize,
}

impl OpenField {
    fn is_skipped(&self) -> bool {
        self.name == FieldName::Progress && self.bytes > PROGRESS_MAX_BYTES + SPACE_MAX_BYTES
    }
}

/// An object that is arriving.
#[derive(Default)]
struct OpenObject {
    scanner: ObjectScanner,
    /// A progress that is too large is replaced by a placeholder.
    text: Vec<u8>,
    field: Option<OpenField>,
    skipped_progress_bytes: Option<usize>,
}

impl OpenObject {
    /// Adds bytes that are no delimiters.
    fn extend(&mut self, bytes: &[u8]) -> Result<(), MissingResult> {
        if let Some(field) = &mut self.field {
            field.bytes = field.bytes.saturating_add(bytes.len());

            if field.is_skipped() {
                self.text.truncate(field.start);
                self.text.shrink_to_fit();
                return Ok(());
            }

            if field.bytes > CHANGE_MAX_BYTES + SPACE_MAX_BYTES {
                return Err(MissingResult::TooLarge(field.bytes));
            }
        }

        let size = self.text.len() + bytes.len();
        if size > OBJECT_MAX_BYTES {
            return Err(MissingResult::Invalid(format!(
                "an object has at least {size} bytes, over the limit of {OBJECT_MAX_BYTES} bytes"
            )));
        }

        self.text.extend_from_slice(bytes);
        Ok(())
    }

    fn push_delimiter(&mut self, delimiter: Delimiter, byte: u8) {
        if let Some(field) = self.field.take().filter(OpenField::is_skipped) {
            self.skipped_progress_bytes = Some(field.bytes);
            self.text.push(b'0');
        }

        let name = match self.text.trim_ascii_end() {
            _ if delimiter != Delimiter::Colon => None,
            text if text.ends_with(br#""progress""#) => Some(FieldName::Progress),
            text if text.ends_with(br#""result""#) => Some(FieldName::Result),
            _ => None,
        };

        self.text.push(byte);
        self.field = name.map(|name| OpenField { name, start: self.text.len(), bytes: 0 });
    }
}

/// The last complete object. Its meaning can depend on whether another follows.
#[derive(Default)]
enum LastObject {
    #[default]
    None,
    Progress,
    /// A null progress, or a heartbeat.
    Empty,
    NullResult,
    Result(Bytes),
}

#[derive(Default)]
pub(super) struct JobDecoder {
    object: Option<OpenObject>,
    /// The text since the last object, from the first byte that is neither a space nor the start of an object.
    stray: Vec<u8>,
    last: LastObject,
}

impl JobDecoder {
    /// Decodes the next bytes of the body. Apart from the sizes in errors, the outcome does not depend on how the body
    /// is divided.
    ///
    /// # Errors
    /// As soon as the response cannot have a result any more.
    pub(super) fn push(
        &mut self,
        mut bytes: &[u8],
        report: &mut impl FnMut(ProgressReport<'_>),
    ) -> Result<(), MissingResult> {
        loop {
            if self.object.is_none() {
                bytes = self.skip_to_object(bytes).map_err(MissingResult::Invalid)?;
            }

            if bytes.is_empty() {
                return Ok(());
            }

            if matches!(self.last, LastObject::Result(_)) {
                return Err(MissingResult::Invalid("another object follows the result".to_owned()));
            }

            let object = self.object.get_or_insert_default();
            let Some((index, delimiter)) = object.scanner.find_delimiter(bytes) else { return object.extend(bytes) };

            object.extend(&bytes[..index])?;
            object.push_delimiter(delimiter, bytes[index]);
            bytes = &bytes[index + 1..];

            if let Some(object) = self.object.take_if(|_| delimiter == Delimiter::End) {
                self.finish_object(&object, report).map_err(MissingResult::Invalid)?;
            }
        }
    }

    /// The size of the incomplete object or the result that it holds.
    pub(super) fn buffered_bytes(&self) -> usize {
        match (&self.object, &self.last) {
            (Some(object), _) => object.text.len(),
            (None, LastObject::Result(result)) => result.len(),
            (None, _) => 0,
        }
    }

    /// The bytes so far of a progress that is too large, and has not ended.
    pub(super) fn skipping_bytes(&self) -> Option<usize> {
        let field = self.object.as_ref()?.field.as_ref()?;

        field.is_skipped().then_some(field.bytes)
    }

    /// Returns the bytes from the start of the next object.
    fn skip_to_object<'a>(&mut self, mut bytes: &'a [u8]) -> Result<&'a [u8], String> {
        while let [byte, rest @ ..] = bytes {
            let has_stray_text = !strip_bom(&self.stray).is_empty();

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
        let text = String::from_utf8_lossy(strip_bom(&self.stray).trim_ascii());

        format!(r#"'{}' is not a JSON object such as {{"result": 1}}"#, text.replace(char::is_control, " "))
    }

    fn finish_object(
        &mut self,
        object: &OpenObject,
        report: &mut impl FnMut(ProgressReport<'_>),
    ) -> Result<(), String> {
        let fields: JobObject<'_> = parse_object(&object.text)?;
        let [progress, result] = [fields.progress, fields.result].map(|json| json.filter(|json| *json != "null"));

        if let Some(progress) = progress {
            report(object.skipped_progress_bytes.map_or(ProgressReport::Json(progress), ProgressReport::TooLarge));
        }

        self.last = match (progress, result) {
            (_, Some(result)) => LastObject::Result(Bytes::copy_from_slice(result.as_bytes())),
            (Some(_), None) => LastObject::Progress,
            (None, None) if fields.progress.is_none() && fields.result.is_some() => LastObject::NullResult,
            (None, None) => LastObject::Empty,
        };

        Ok(())
    }

    pub(super) fn has_result(&self) -> bool {
        matches!(self.last, LastObject::Result(_) | LastObject::NullResult)
    }

    /// Returns the result as JSON, or `None` if the response ends with neither a result nor a progress.
    pub(super) fn finish(self) -> Result<Option<Bytes>, MissingResult> {
        let invalid = |reason: &str| Err(MissingResult::Invalid(reason.to_owned()));

        if self.object.is_some() {
            return invalid("it ends in the middle of a JSON object");
        }

        match (strip_bom(&self.stray).trim_ascii(), &self.last) {
            // Frameworks send this for a handler that returns nothing.
            (b"null", LastObject::None) => Ok(None),
            ([_, ..], _) => invalid(&self.describe_stray_text()),
            (_, LastObject::None | LastObject::Empty) => Ok(None),
            (_, LastObject::NullResult) => Ok(Some(Bytes::from_static(b"null"))),
            (_, LastObject::Progress) => invalid(r#"it ends after a progress, without {"result": ...}"#),
            (_, LastObject::Result(result)) => Ok(Some(result.clone())),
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
    fn decode(body: &[u8], chunk_bytes: usize) -> (Vec<String>, Result<Option<Bytes>, MissingResult>) {
        let mut decoder = JobDecoder::default();
        let mut reports = Vec::new();
        let mut report = |progress: ProgressReport<'_>| match progress {
            ProgressReport::Json(json) => reports.push(json.to_owned()),
            ProgressReport::TooLarge(_) => reports.push("skipped".to_owned()),
        };

        let pushed = body.chunks(chunk_bytes).try_for_each(|chunk| decoder.push(chunk, &mut report));
        (reports, pushed.and_then(|()| decoder.finish()))
    }

    #[test]
    fn progress_and_result_keep_their_text_with_any_separator() {
        let body = "\u{feff}\n{\"progress\":\"}\\\"{\"}{\"progress\":null}\r\n{\n\"progress\": 1.10,\n\"result\":null} \
                    {\"progress\":null,\"result\":{\"a\": 12345678901234567890123}}\n";

        for chunk_bytes in [1, 7, 1000] {
            let (reports, result) = decode(body.as_bytes(), chunk_bytes);

            assert_eq!(reports, [r#""}\"{""#, "1.10"]);
            assert_eq!(result.unwrap().unwrap(), r#"{"a": 12345678901234567890123}"#);
        }
    }

    #[test]
    fn only_an_explicit_result_is_a_result() {
        for (body, result) in [
            ("", None),
            ("\n", None),
            ("null\n", None),
            ("{}", None),
            (r#"{"progress":null,"result":null}"#, None),
            (r#"{"progress":1}{}"#, None),
            (r#"{"progress":1}{"progress":null}"#, None),
            (r#"{"result":null}"#, Some("null")),
            (r#"{}{"result":null}"#, Some("null")),
            (r#"{"progress":1}{"result": null }"#, Some("null")),
            (r#"{"progress":null,"result":false}"#, Some("false")),
        ] {
            assert_eq!(decode(body.as_bytes(), 2).1, Ok(result.map(Bytes::from)), "{body}");
        }
    }

    #[test]
    fn any_other_end_is_invalid_with_its_cause() {
        for (body, cause) in [
            (r#"{"progress":1}"#, "ends after a progress"),
            (r#"{"progress":1,"result":null}"#, "ends after a progress"),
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
        assert_eq!(decode(body.as_bytes(), 8192), (vec!["skipped".to_owned()], Ok(Some("1".into()))));

        let body = format!(r#"{{"progress":"{huge}"}}"#);
        assert!(matches!(decode(body.as_bytes(), 8192).1, Err(MissingResult::Invalid(_))));

        let body =
            format!(r#"{{"result":null,"progress":["{huge}",{{"result":2}}]}}{{"progress":"{huge}","result":1}}"#);
        assert_eq!(decode(body.as_bytes(), 8192), (vec!["skipped".to_owned(); 2], Ok(Some("1".into()))));

        let unfinished = format!(r#"{{"progress":null,"result":"{huge}"#);
        assert!(matches!(decode(unfinished.as_bytes(), 8192).1, Err(MissingResult::TooLarge(786_432..800_000))));

        let unfinished = format!(r#"{{"status":"{huge}"#);
        let (_, result) = decode(unfinished.as_bytes(), 8192);
        assert!(matches!(result, Err(MissingResult::Invalid(reason)) if reason.contains("over the limit")));
    }

    #[test]
    fn no_more_of_a_progress_is_kept_than_its_limit() {
        let mut decoder = JobDecoder::default();
        decoder.push(br#"{ "progress" : ""#, &mut |_| {}).unwrap();

        for _ in 0..1000 {
            decoder.push(&[b'x'; 2000], &mut |_| {}).unwrap();
            assert!(decoder.buffered_bytes() <= PROGRESS_OBJECT_MAX_BYTES);
        }

        assert_eq!(decoder.skipping_bytes(), Some(2_000_002));
    }

    proptest! {
        #![proptest_config(Config { cases: 2048, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Config::default() })]

        #[test]
        fn any_body_has_the_same_outcome_however_it_is_divided(
            body in r#"(\{"progress":|\{"result":|\{\}|null|1\}|[{}\[\]"\\,: \n1é\u{feff}]){0,14}"#,
            chunk_bytes in 1..9_usize,
        ) {
            let (reports, result) = decode(body.as_bytes(), chunk_bytes);
            prop_assert!(result.iter().flatten().all(|json| JsonText::parse(json).is_ok()));
            prop_assert_eq!((reports, result), decode(body.as_bytes(), 1000));
        }

        #[test]
        fn any_texts_pass_unchanged(texts in proptest::collection::vec(r#"[{}"\\a\n]{0,6}"#, 0..4), chunk_bytes in 1..9_usize) {
            let progress = texts.iter().map(|text| json!({ "progress": text }).to_string());
            let body: String = progress.chain([json!({ "result": texts }).to_string()]).collect();

            let expected = texts.iter().map(|text| json!(text).to_string()).collect();
            let result = Bytes::from(json!(texts).to_string());
            prop_assert_eq!(decode(body.as_bytes(), chunk_bytes), (expected, Ok(Some(result))));
        }
    }
}
