//! The JSON request and response format, shared by the NATS and HTTP front ends.
//!
//! A request body is split into [`RequestFields`], and [`RequestFields::parse_command`] builds the command.
//! `response` renders the response. JSON values are kept verbatim, so numbers keep their precision; values of
//! other content types are rendered as strings. A field that the command does not take is rejected (see `fields`).
//! Unknown fields are ignored unless they are evidently meant as an option (see `misnamed_fields` and `misspellings`).

mod response;

use std::borrow::Cow;
use std::sync::OnceLock;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;

use super::command::Command;
use super::fields::{Field, is_unset};
use super::misnamed_fields::IntendedOption;
use super::misspellings::{Argument, Misspelling, affects, resembled_field};
use super::table::{CommandInput, Spec, Takes, TakesTtl};
use crate::cache::model::condition::{Condition, Matching};
use crate::cache::model::consistency;
use crate::cache::model::content_type::{ContentType, is_json};
use crate::cache::model::encoding::{json_error_cause, non_object_cause};
use crate::cache::model::limits::{
    EXPECTED_TTL, Limits, bad_request, check_key, duration_seconds, named_ttl_from_seconds,
};
use crate::cache::model::merge::ensure_object;
use crate::cache::model::number::expected_number;
use crate::cache::model::tags;
use crate::service::ServiceError;
use crate::types::{Consistency, Decimal, Version, has_escape};

#[cfg(feature = "http")]
pub(in crate::cache) use self::response::write_response;
pub(crate) use self::response::{ResponseOrigin, render_response};
pub(crate) use crate::cache::model::encoding::strip_bom;
pub(crate) use crate::cache::model::number::parse_number;
pub(in crate::cache) use crate::types::Scanner;

/// Maximum number of misnamed fields recorded. One is enough to reject the request.
const MISNAMED_MAX: usize = 8;
/// Longest value that an error message quotes.
const QUOTED_MAX_BYTES: usize = 40;

/// The JSON text of a request's fields. They are parsed one by one later, so that an error can name its field.
#[derive(Default)]
pub(crate) struct RequestFields<'a> {
    command: Option<&'a str>,
    key: Option<&'a str>,
    value: Option<&'a str>,
    ttl: Option<&'a str>,
    /// The other fields of the table. Few requests have any, and a batch holds thousands of requests.
    rare: Vec<(&'static Field, &'a str)>,
    /// Built on first use, and kept here so that the command can borrow it.
    stored_form: OnceLock<Box<StoredForm>>,
    /// Unknown fields that look like misnamed options.
    misnamed: Vec<MisnamedField>,
}

/// An unknown field that may be meant as an option, depending on the command and the other fields.
struct MisnamedField {
    name: String,
    /// The option that has this name in other systems.
    option: Option<IntendedOption>,
    /// The field that the name resembles and the value fits.
    resembled: Option<&'static Field>,
}

/// The parts of a value that cannot be borrowed from the request.
struct StoredForm {
    /// The bytes, unless they are the JSON text of the field `value`.
    decoded: Option<Vec<u8>>,
    /// The media type, which is empty for JSON, followed by the tags.
    content_type: Vec<u8>,
}

/// A parsed and validated request.
pub(crate) struct ParsedRequest<'a> {
    pub(crate) command: Command<'a>,
    pub(crate) consistency: Option<Consistency>,
    /// The client's request ID, for deduplication.
    pub(crate) request_id: Option<Bytes>,
}

/// The options in the body of an HTTP request whose command takes no value, such as `{"if_version":"4.17"}` on
/// `DELETE`.
#[cfg(feature = "http")]
#[derive(Default)]
pub(crate) struct BodyOptions {
    pub(crate) by: Option<Decimal>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) new_ttl: Option<Duration>,
    pub(crate) refresh: Option<Duration>,
    pub(crate) condition: Condition,
    pub(crate) consistency: Option<Consistency>,
    pub(crate) request_id: Option<Bytes>,
}

#[cfg(feature = "http")]
impl BodyOptions {
    /// A body that is not a JSON object has no options.
    ///
    /// # Errors
    /// `bad_request` if an option is invalid, or the command does not take it.
    pub(crate) fn parse(spec: &Spec, body: &[u8]) -> Result<Self, ServiceError> {
        if !body.trim_ascii_start().starts_with(b"{") || serde_json::from_slice::<serde::de::IgnoredAny>(body).is_err()
        {
            return Ok(Self::default());
        }
        // Some clients send the entry along with the request to delete it.
        let fields = RequestFields { command: None, value: None, ..RequestFields::read(spec.name, body)? };
        fields.reject_misspelled(spec)?;
        fields.reject_inapplicable(spec)?;

        Self::from_fields(fields)
    }

    /// Like `parse`, but the body must be valid as the command's JSON request, without the key. It may have
    /// no unknown field, which would most likely be the amount.
    pub(crate) fn parse_strictly(spec: &Spec, body: &[u8]) -> Result<Self, ServiceError> {
        if let Err(error) = serde_json::from_slice::<serde::de::IgnoredAny>(body) {
            return Err(bad_request(format!(
                "{}: the body is not JSON: {}",
                spec.name,
                json_error_cause(body, &error)
            )));
        }

        let fields = RequestFields::read(spec.name, body)?;
        fields.parse_command(spec, &Limits::default())?;

        let names: std::collections::BTreeMap<String, serde::de::IgnoredAny> =
            serde_json::from_slice(body).unwrap_or_default();
        if let Some(name) = names.keys().find(|name| *name == "key" || Field::named(name).is_none()) {
            return Err(bad_request(format!(
                "unknown field \"{:.40}\"; the amount is \"by\"",
                name.escape_debug().to_string()
            )));
        }

        // Unlike the other zero values, an amount of 0 differs from none.
        let by = fields.rare("by").map_or(Ok(None), parse_amount)?;
        Ok(Self { by, ..Self::from_fields(fields)? })
    }

    fn from_fields(mut fields: RequestFields<'_>) -> Result<Self, ServiceError> {
        fields.ttl.take_if(|raw| is_unset(raw));
        fields.rare.retain(|(_, raw)| !is_unset(raw));

        Ok(Self {
            by: None,
            ttl: fields.ttl.map_or(Ok(None), |raw| parse_ttl("ttl", raw))?,
            new_ttl: fields.rare("new_ttl").map_or(Ok(None), |raw| parse_ttl("new_ttl", raw))?,
            refresh: fields.rare("refresh").map_or(Ok(None), |raw| parse_ttl("refresh", raw))?,
            condition: fields.condition()?,
            consistency: fields.consistency()?,
            request_id: fields.request_id()?,
        })
    }

    /// Whether the body sets the field of this name.
    pub(crate) fn has(&self, name: &str) -> bool {
        match name {
            "by" => self.by.is_some(),
            "ttl" => self.ttl.is_some(),
            "new_ttl" => self.new_ttl.is_some(),
            "refresh" => self.refresh.is_some(),
            "if_version" => self.condition.if_match.is_some(),
            "if_absent" => self.condition.if_none_match.is_some(),
            "consistency" => self.consistency.is_some(),
            "request_id" => self.request_id.is_some(),
            _ => false,
        }
    }

    /// Adds the body's conditions to those in the rest of the request, which take precedence.
    pub(crate) fn add_conditions_to(&self, Condition { if_match, if_none_match }: Condition) -> Condition {
        Condition {
            if_match: if_match.or_else(|| self.condition.if_match.clone()),
            if_none_match: if_none_match.or_else(|| self.condition.if_none_match.clone()),
        }
    }
}

impl<'a> RequestFields<'a> {
    /// Splits a request body into its fields.
    ///
    /// # Errors
    /// `bad_request` if the body is not a JSON object.
    pub(crate) fn read(operation: &str, body: &'a [u8]) -> Result<Self, ServiceError> {
        let body = strip_bom(body);

        // Only objects are accepted, never a positional array.
        if !body.trim_ascii_start().starts_with(b"{") {
            return Err(malformed(operation, &format!(": {}", non_object_cause(body))));
        }

        let mut fields = Self::default();
        let mut scanner = Scanner::new(body);
        let scanned = fields.scan(operation, &mut scanner).and_then(|accepted| scanner.end().map(|()| accepted));

        scanned.map_err(|error| malformed(operation, &format!(": {}", json_error_cause(body, &error))))??;
        Ok(fields)
    }

    /// Takes the fields from the scanner's next value. After the inner error, which rejects only this request, the
    /// scanner can continue.
    #[inline(always)]
    pub(in crate::cache) fn scan(
        &mut self,
        operation: &str,
        scanner: &mut Scanner<'a>,
    ) -> serde_json::Result<Result<(), ServiceError>> {
        if scanner.peek() != Some(b'{') {
            return scanner.skip_value().map(|_| Err(malformed(operation, "")));
        }

        let mut duplicate = None;
        scanner.object(|scanner, name| {
            let slot = match name {
                "command" => &mut self.command,
                "key" => &mut self.key,
                "value" => &mut self.value,
                _ if name.eq_ignore_ascii_case("ttl") => &mut self.ttl,
                _ => return self.scan_rare(name, scanner, &mut duplicate),
            };

            if slot.replace(scanner.value()?).is_some() {
                duplicate.get_or_insert_with(|| name.to_ascii_lowercase());
            }

            Ok(())
        })?;

        match duplicate {
            None => Ok(Ok(())),
            Some(name) => Ok(Err(malformed(operation, &format!(": duplicate field `{name}`")))),
        }
    }

    #[inline(never)]
    fn scan_rare(
        &mut self,
        name: &str,
        scanner: &mut Scanner<'a>,
        duplicate: &mut Option<String>,
    ) -> serde_json::Result<()> {
        match Field::named(name) {
            Some(field) if self.rare(name).is_none() => return scanner.value().map(|raw| self.rare.push((field, raw))),
            Some(_) => _ = duplicate.get_or_insert_with(|| name.to_owned()),
            None => return self.scan_unknown(name, scanner),
        }

        scanner.skip_value().map(drop)
    }

    fn scan_unknown(&mut self, name: &str, scanner: &mut Scanner<'a>) -> serde_json::Result<()> {
        let option = IntendedOption::from_name(name);
        let resembled = scan_unknown_value(name, scanner)?;

        if (option.is_some() || resembled.is_some()) && self.misnamed.len() < MISNAMED_MAX {
            self.misnamed.push(MisnamedField { name: name.to_owned(), option, resembled });
        }
        Ok(())
    }

    /// Like `read`, for a request whose key is given elsewhere. The body may be empty.
    pub(crate) fn read_without_key(operation: &str, body: &'a [u8]) -> Result<Self, ServiceError> {
        if body.trim_ascii().is_empty() { Ok(Self::default()) } else { Self::read(operation, body) }
    }

    /// Sets `content_type` or `encoding`, unless the body has that field.
    #[cfg(feature = "http")]
    pub(crate) fn set_default(&mut self, name: &str, json: &'a str) {
        self.rare.extend(Field::named(name).map(|field| (field, json)));
    }

    /// The command name of a batch item.
    #[cfg(feature = "http")]
    #[inline]
    pub(in crate::cache) fn command(&self) -> Result<Cow<'a, str>, ServiceError> {
        let missing = || bad_request("batch: field \"command\" is missing; expected a command name such as \"get\"");
        borrow_string("command", self.command.ok_or_else(missing)?)
    }

    /// Parses and validates the key.
    ///
    /// # Errors
    /// `bad_request` or `too_large`, naming the field.
    pub(crate) fn key(&self, operation: &str) -> Result<Bytes, ServiceError> {
        Ok(self.borrowed_key(operation)?.into_owned().into())
    }

    /// Like `key`, but copies the key only if it contains an escape.
    #[inline(always)]
    pub(in crate::cache) fn borrowed_key(&self, operation: &str) -> Result<Cow<'a, [u8]>, ServiceError> {
        let missing = || bad_request(format!("{operation}: field \"key\" is missing; it must be a string"));
        let key = borrow_string("key", self.key.ok_or_else(missing)?)?;
        check_key(key.as_bytes())?;

        Ok(match key {
            Cow::Borrowed(key) => Cow::Borrowed(key.as_bytes()),
            Cow::Owned(key) => Cow::Owned(key.into_bytes()),
        })
    }

    /// Builds and validates the command.
    ///
    /// # Errors
    /// `bad_request` or `too_large`, naming field, value and limit.
    pub(crate) fn parse_command(&self, spec: &Spec, limits: &Limits) -> Result<ParsedRequest<'_>, ServiceError> {
        if let Some(raw) = self.command.filter(|raw| !is_unset(raw))
            && !borrow_string("command", raw)?.eq_ignore_ascii_case(spec.name)
        {
            return Err(bad_request(format!("{}: field \"command\" names another command", spec.name)));
        }

        let command = self.parse_arguments(spec, limits)?;
        Ok(ParsedRequest { command, consistency: self.consistency()?, request_id: self.request_id()? })
    }

    /// Builds and validates the command alone, if `spec` was chosen by the field `command`.
    #[inline(always)]
    pub(in crate::cache) fn parse_arguments(&self, spec: &Spec, limits: &Limits) -> Result<Command<'_>, ServiceError> {
        if !self.is_plain(spec) {
            return self.parse_with_options(spec, limits);
        }

        let value = self.value.map(str::as_bytes);
        if let Some(value) = value {
            limits.check_value(value)?;
        }

        spec.command(CommandInput { value, ..CommandInput::default() })
    }

    /// Whether the request may have a consistency level or a request ID.
    #[cfg(feature = "http")]
    pub(in crate::cache) fn has_rare_fields(&self) -> bool {
        !self.rare.is_empty()
    }

    /// Whether the request has a key, a value if it stores one, and nothing else to validate.
    fn is_plain(&self, spec: &Spec) -> bool {
        let has_options = self.ttl.is_some() || !self.rare.is_empty() || !self.misnamed.is_empty();
        !has_options
            && !spec.needs_permit
            && spec.name != "merge"
            && (self.value.is_none() || spec.takes == Takes::Value)
    }

    #[inline(never)]
    fn parse_with_options(&self, spec: &Spec, limits: &Limits) -> Result<Command<'_>, ServiceError> {
        self.reject_misspelled(spec)?;
        self.reject_misnamed(spec)?;
        self.reject_inapplicable(spec)?;

        // Only validates the field; the read preference is applied elsewhere.
        self.reads_from_nearest()?;
        let ttl = |field, raw: Option<&str>| raw.map_or(Ok(None), |raw| parse_ttl(field, raw));
        let form = if spec.takes == Takes::Value { self.stored_form()? } else { None };
        let decoded = form.and_then(|form| form.decoded.as_deref());

        let command = spec.command(CommandInput {
            value: decoded.or(self.value.map(str::as_bytes)),
            content_type: form.map_or(&[], |form| &form.content_type),
            by: if spec.takes == Takes::Number { self.rare("by").map_or(Ok(None), parse_amount)? } else { None },
            ttl: if spec.ttl == TakesTtl::No { None } else { ttl("ttl", self.ttl)? },
            new_ttl: if spec.new_ttl { ttl("new_ttl", self.rare("new_ttl"))? } else { None },
            refresh: if spec.refresh { ttl("refresh", self.rare("refresh"))? } else { None },
            condition: if spec.condition { self.condition_for(spec)? } else { Condition::NONE },
        })?;

        let is_json_checked = decoded.is_none(); // Such a value was parsed as part of the body.
        command.check(limits, is_json_checked)?;

        if let Command::Merge { value, content_type, .. } = command {
            if !is_json(content_type) {
                return Err(bad_request("merge: field \"content_type\" must be a JSON type"));
            }

            ensure_object(value)?;
        }

        Ok(command)
    }

    /// Rejects the fields that the command would ignore.
    fn reject_inapplicable(&self, spec: &Spec) -> Result<(), ServiceError> {
        let common = [("value", self.value), ("ttl", self.ttl)];

        // Without `by`, the caller may mean a `value` of 0 as the amount.
        let is_amount = |name: &str, text: &str| {
            name == "value" && text == "0" && spec.takes == Takes::Number && self.rare("by").is_none()
        };

        let common = common.into_iter().filter_map(|(name, raw)| raw.and_then(|raw| Some((Field::named(name)?, raw))));
        common
            .chain(self.rare.iter().copied())
            .filter(|(field, raw)| !field.is_taken_by(spec) && (!field.is_default(raw) || is_amount(field.name, raw)))
            .try_for_each(|(field, _)| field.check(spec, "field", field.name))
    }

    fn reject_misspelled(&self, spec: &Spec) -> Result<(), ServiceError> {
        for misnamed in &self.misnamed {
            let Some(field) = misnamed.resembled else { continue };

            let given = if field.name == "ttl" { self.ttl } else { self.rare(field.name) };
            if affects(field, spec) && matches!(given, None | Some("null")) {
                return Err(Misspelling::in_json(&misnamed.name, field).suggest_field());
            }
        }

        Ok(())
    }

    fn reject_misnamed(&self, spec: &Spec) -> Result<(), ServiceError> {
        let mut options = self.misnamed.iter().filter_map(|misnamed| Some((&misnamed.name, misnamed.option?)));
        let Some((name, intended)) = options.find(|(_, intended)| intended.affects(spec)) else {
            return Ok(());
        };

        let advice = match intended {
            IntendedOption::Ttl => "set the TTL with \"ttl\", in seconds",
            IntendedOption::Consistency => "set the consistency level with \"consistency\": eventual, quorum or strong",
            IntendedOption::Condition => "set a condition with \"if_version\" or \"if_absent\"",
            IntendedOption::Tags => "set tags with \"tags\", a list of strings",
        };

        let name = name.escape_debug();
        Err(bad_request(format!("{}: unsupported field \"{name}\"; {advice}", spec.name)))
    }

    fn rare(&self, name: &str) -> Option<&'a str> {
        self.rare.iter().find(|(field, _)| field.name == name).map(|(_, raw)| *raw)
    }

    /// Parses a string among the rare fields.
    fn rare_string(&self, name: &str) -> Result<Option<String>, ServiceError> {
        let given = self.rare.iter().find(|(field, raw)| field.name == name && *raw != "null");
        given.map(|(_, raw)| parse_string(name, raw)).transpose()
    }

    /// Decodes the value and its type and tags. Returns `None` for plain JSON without tags.
    fn stored_form(&self) -> Result<Option<&StoredForm>, ServiceError> {
        let raw_tags = self.rare("tags").filter(|raw| *raw != "null");
        let describes_value = |name| ["value_base64", "content_type", "encoding"].contains(&name);
        if raw_tags.is_none() && !self.rare.iter().any(|(field, _)| describes_value(field.name)) {
            return Ok(None);
        }

        let parse_tags = |raw: &str| {
            serde_json::from_str::<Vec<String>>(raw)
                .map_err(|_| bad_request(format!("field \"tags\": expected a list of strings, got {}", describe(raw))))
        };

        let tags = raw_tags.map(parse_tags).transpose()?.unwrap_or_default();
        let declared = self.rare_string("content_type")?.filter(|text| !text.is_empty());
        let declared = declared.as_deref().map(ContentType::new).transpose()?;

        let (decoded, media_type) = match (self.base64_value()?, declared) {
            (Some(bytes), declared) => (Some(bytes), declared.unwrap_or(ContentType::BINARY)),
            (None, Some(declared)) if !declared.is_json() => (self.string_value()?.map(String::into_bytes), declared),
            (None, declared) => (None, declared.unwrap_or(ContentType::JSON)),
        };

        let content_type = [media_type.stored(), &tags::suffix(tags.iter().map(String::as_str))?].concat();
        Ok(Some(self.stored_form.get_or_init(|| Box::new(StoredForm { decoded, content_type }))))
    }

    /// The field `value`, where it stands for text or bytes.
    fn string_value(&self) -> Result<Option<String>, ServiceError> {
        match self.value {
            Some(raw) if !raw.starts_with('"') => Err(bad_request(format!(
                "field \"value\": expected a string with this \"content_type\" or \"encoding\", got {}",
                describe(raw)
            ))),
            raw => raw.map(|raw| parse_string("value", raw)).transpose(),
        }
    }

    /// Decodes the value if it was sent in base64.
    fn base64_value(&self) -> Result<Option<Vec<u8>>, ServiceError> {
        let encoding = self.rare_string("encoding")?.unwrap_or_default().to_ascii_lowercase();
        let text = match (self.rare_string("value_base64")?, &*encoding) {
            (Some(_), _) if self.value.is_some_and(|raw| raw != "null") => {
                return Err(bad_request("specify either \"value\" or \"value_base64\", not both"));
            }
            (Some(text), "" | "base64") => Some(text),
            (None, "base64") => self.string_value()?,
            (None, "" | "utf-8" | "utf8") => None,
            _ => return Err(bad_request("field \"encoding\": expected \"base64\", or omit the field")),
        };

        let decoded = text.map(|text| STANDARD.decode(text)).transpose();
        decoded.map_err(|error| bad_request(format!("the value is not valid base64: {error}")))
    }

    /// The condition of a command that takes one.
    fn condition_for(&self, spec: &Spec) -> Result<Condition, ServiceError> {
        if !spec.needs_permit {
            return self.condition();
        }

        Ok(Condition { if_match: self.rare("if_version").map_or(Ok(None), parse_if_version)?, if_none_match: None })
    }

    /// Parses `if_version` (one version or a list) and `if_absent`.
    pub(super) fn condition(&self) -> Result<Condition, ServiceError> {
        let if_match = self.rare("if_version").map_or(Ok(None), parse_if_version)?;
        let condition =
            Condition { if_match, if_none_match: self.rare("if_absent").map_or(Ok(None), parse_if_absent)? };
        condition.check_size()?;

        Ok(condition)
    }

    pub(in crate::cache) fn consistency(&self) -> Result<Option<Consistency>, ServiceError> {
        let Some(raw) = self.rare("consistency").filter(|raw| *raw != "null") else { return Ok(None) };

        let text: String = serde_json::from_str(raw).map_err(|_| {
            let got = describe(raw);
            bad_request(format!("field \"consistency\": expected \"eventual\", \"quorum\" or \"strong\", got {got}"))
        })?;

        consistency::parse("field \"consistency\"", &text).map(Some)
    }

    /// Whether the request allows the nearest replica to serve the read.
    pub(in crate::cache) fn reads_from_nearest(&self) -> Result<bool, ServiceError> {
        match self.rare("read_from") {
            None | Some("null") => Ok(false),
            Some(raw) if raw.eq_ignore_ascii_case("\"nearest\"") => Ok(true),
            Some(_) => Err(bad_request("field \"read_from\": expected \"nearest\", or omit the field")),
        }
    }

    pub(in crate::cache) fn request_id(&self) -> Result<Option<Bytes>, ServiceError> {
        let raw_id = self.rare("request_id").filter(|raw| *raw != "null");
        raw_id.map(|raw| parse_string("request_id", raw).map(Bytes::from)).transpose()
    }
}

/// Consumes the value of an unknown field. Returns the field that the name resembles, if the value fits it.
pub(in crate::cache) fn scan_unknown_value(
    name: &str,
    scanner: &mut Scanner<'_>,
) -> serde_json::Result<Option<&'static Field>> {
    let Some(field) = resembled_field(name) else { return scanner.skip_value().map(|_| None) };

    let argument = Argument::field(name, scanner.value()?);
    Ok(argument.fits(field).then_some(field))
}

fn malformed(operation: &str, detail: &str) -> ServiceError {
    bad_request(format!("{operation}: expected a JSON object with a field \"key\"{detail}"))
}

/// Parses a version such as `4.17`.
///
/// # Errors
/// `bad_request` if the text is not a version.
pub(crate) fn parse_version(text: &str) -> Result<Version, ServiceError> {
    text.parse().map_err(|e| bad_request(format!("field \"if_version\" is '{}': {e}", text.escape_debug())))
}

/// Like `parse_string`, but copies the text only if it contains an escape.
#[inline]
fn borrow_string<'a>(field: &str, raw: &'a str) -> Result<Cow<'a, str>, ServiceError> {
    match raw.strip_prefix('"').and_then(|text| text.strip_suffix('"')) {
        Some(text) if !has_escape(text) => Ok(Cow::Borrowed(text)),
        _ => parse_string(field, raw).map(Cow::Owned),
    }
}

fn parse_string(field: &str, raw: &str) -> Result<String, ServiceError> {
    serde_json::from_str(raw).map_err(|error| {
        let got = describe(raw);
        let is_text = raw.starts_with('"');
        let has_lone_surrogate = is_text && raw.to_ascii_lowercase().contains("\\ud");
        let reason = if has_lone_surrogate { "an unpaired UTF-16 surrogate".to_owned() } else { error.to_string() };
        let got = if is_text { format!("an invalid one: {reason}") } else { got };

        bad_request(format!("field \"{field}\": expected a string, got {got}"))
    })
}

fn parse_ttl(field: &str, raw: &str) -> Result<Option<Duration>, ServiceError> {
    if raw == "null" {
        return Ok(None);
    }

    // Every JSON number parses as an `f64`; out-of-range ones become infinite.
    match raw.parse::<f64>().ok().or_else(|| duration_seconds(&borrow_string(field, raw).ok()?)) {
        Some(seconds) => named_ttl_from_seconds("field", field, seconds),
        None => Err(bad_request(format!("field \"{field}\": expected {EXPECTED_TTL}, got {}", describe(raw)))),
    }
}

fn parse_amount(raw: &str) -> Result<Option<Decimal>, ServiceError> {
    if raw == "null" {
        return Ok(None);
    }

    parse_number(raw).map(Some).ok_or_else(|| {
        let expected = expected_number(raw);
        let got = describe(raw);
        bad_request(format!("field \"by\": expected {expected}, got {got}"))
    })
}

/// Parses one version or a list of them.
fn parse_if_version(raw: &str) -> Result<Option<Matching>, ServiceError> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Versions {
        None(()),
        One(String),
        Several(Vec<String>),
    }

    let parsed = serde_json::from_str(raw).map_err(|_| {
        let got = describe(raw);
        bad_request(format!("field \"if_version\": expected a version such as \"4.17\", or a list of them, got {got}"))
    })?;

    let texts = match parsed {
        Versions::None(()) => return Ok(None),
        Versions::One(text) => vec![text],
        Versions::Several(texts) => texts,
    };

    let versions: Result<_, _> = texts.iter().map(|text| parse_version(text)).collect();
    Ok(Some(Matching::OneOf(versions?)))
}

fn parse_if_absent(raw: &str) -> Result<Option<Matching>, ServiceError> {
    match raw {
        "true" => Ok(Some(Matching::Any)),
        "false" | "null" => Ok(None),
        _ => Err(bad_request(format!("field \"if_absent\": expected true or false, got {}", describe(raw)))),
    }
}

/// Describes a value for an error message: its JSON type, and its text if short.
fn describe(text: &str) -> String {
    let name = match text.as_bytes().first() {
        Some(b'"') => "a string",
        Some(b'{') => "an object",
        Some(b'[') => "an array",
        Some(b't' | b'f') => "a boolean",
        Some(b'n') => "null",
        _ => "a number",
    };

    if text.len() <= QUOTED_MAX_BYTES && name != "null" { format!("{name} ({text})") } else { name.to_owned() }
}

#[cfg(test)]
mod tests;
