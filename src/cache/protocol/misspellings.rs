//! Detects evident misspellings and synonyms of a request's options, such as `tll` for `ttl` or `amount` for `by`.
//!
//! Clients may send fields of their own, so a similar name alone proves nothing. A request is rejected only if the
//! command takes the option, the request does not have it, and the value would fit it.

use std::borrow::Cow;

use super::fields::Field;
use super::misnamed_fields::{has_field, letters_of};
use super::table::Spec;
use crate::cache::model::content_type::ContentType;
use crate::cache::model::limits::{MAX_TTL_SECONDS, bad_request, duration_seconds};
use crate::cache::model::number::parse_number;
use crate::service::ServiceError;
use crate::types::{Consistency, REQUEST_ID_MAX_BYTES, Version};

/// The names that are long enough to be recognised by edit distance: the field, its letters, and the edits allowed.
const LONG_NAMES: [(&str, &str, usize); 8] = [
    ("new_ttl", "newttl", 1),
    ("refresh", "refresh", 1),
    ("if_version", "ifversion", 1),
    ("if_absent", "ifabsent", 1),
    ("request_id", "requestid", 1),
    ("encoding", "encoding", 1),
    ("consistency", "consistency", 2),
    ("content_type", "contenttype", 2),
];

/// The optional field that `name` resembles. A missing required field is already reported by its name.
pub(super) fn resembled_field(name: &str) -> Option<&'static Field> {
    let mut buffer = [0; 32];

    // The typos of short names are listed, because one edit also leads to words such as `buy`, `tel` and `tabs`.
    let field = match letters_of(name, &mut buffer)? {
        "by" | "yb" | "byy" | "amount" | "ammount" | "delta" | "step" | "count" | "add" => "by",
        "inc" | "incr" | "incrby" | "increment" | "incrementby" | "decrby" | "decrement" => "by",
        "ttl" | "tll" | "tlt" | "tttl" | "ttll" | "ttlsecs" | "ttlinseconds" | "ttlmillis" | "ttlminutes" => "ttl",
        "expireafter" | "expiresafter" | "expireseconds" | "expirationttl" => "ttl",
        "tags" | "tgas" | "tasg" | "atgs" | "tgs" | "taggs" | "tagss" | "tagz" => "tags",
        "expectedversion" => "if_version",
        "ifmissing" | "ifnotexist" | "setnx" => "if_absent",
        "requestid" | "idempotencykey" => "request_id",
        "requested" | "requestip" | "requestuid" | "requestpid" => return None,
        letters => long_name_near(letters)?,
    };

    Field::named(field)
}

fn long_name_near(given: &str) -> Option<&'static str> {
    // Another beginning makes another word, as in `ip_version` and `is_absent`.
    let start = given.get(..2)?;

    LONG_NAMES.into_iter().find_map(|(field, letters, edits)| {
        // Computing the distance allocates, so the cheap comparisons come first.
        let may_be_near = letters.starts_with(start) && letters.len().abs_diff(given.len()) <= edits;
        let is_near = may_be_near && (given == letters || strsim::osa_distance(given, letters) <= edits);
        is_near.then_some(field)
    })
}

/// Whether the command would behave differently with this field.
pub(super) fn affects(field: &Field, spec: &Spec) -> bool {
    field.is_taken_by(spec) && !field.is_always_satisfied_by(spec)
}

/// A field, parameter or header as the client sent it.
pub(crate) struct Argument<'a> {
    /// "field", "parameter" or "header".
    kind: &'static str,
    name: &'a str,
    /// JSON for a field, otherwise text.
    value: Cow<'a, str>,
}

impl<'a> Argument<'a> {
    pub(super) fn field(name: &'a str, json: &'a str) -> Self {
        Self { kind: "field", name, value: json.into() }
    }

    #[cfg(feature = "http")]
    pub(crate) fn parameter(name: &'a str, value: Cow<'a, str>) -> Self {
        Self { kind: "parameter", name, value }
    }

    pub(crate) fn header(name: &'a str, value: &'a str) -> Self {
        Self { kind: "header", name, value: value.into() }
    }

    /// Whether the value would be valid for this field.
    pub(super) fn fits(&self, field: &Field) -> bool {
        let is_json = self.kind == "field";
        let literal = self.value.trim();
        let string = if is_json { serde_json::from_str(literal).unwrap_or_default() } else { literal.to_owned() };
        let list: Vec<String> = serde_json::from_str(literal).unwrap_or_default();

        match field.name {
            "by" => parse_number(literal).is_some(),
            "ttl" | "new_ttl" | "refresh" => {
                let seconds = literal.parse::<f64>().ok().or_else(|| duration_seconds(&string));
                // A name such as `ttlMillis` counts in a smaller unit.
                seconds.is_some_and(|seconds| seconds > 0.0 && seconds <= 1000.0 * MAX_TTL_SECONDS as f64)
            }
            "tags" if is_json => !list.is_empty(),
            "tags" => !literal.is_empty(),
            "if_version" => list.first().unwrap_or(&string).parse::<Version>().is_ok(),
            "if_absent" if is_json => matches!(literal, "true" | "false"),
            "if_absent" => ["true", "yes", "1", "", "false"].iter().any(|word| word.eq_ignore_ascii_case(literal)),
            "consistency" => string.parse::<Consistency>().is_ok(),
            "request_id" => (1..=REQUEST_ID_MAX_BYTES).contains(&string.len()),
            "content_type" => ContentType::new(&string).is_ok_and(|given| given != ContentType::JSON),
            "encoding" => string.eq_ignore_ascii_case("base64"),
            _ => false,
        }
    }

    /// Whether this is the field, correctly named.
    fn is(&self, field: &Field) -> bool {
        match self.kind {
            "header" => field.headers.iter().any(|header| header.eq_ignore_ascii_case(self.name)),
            _ => self.name == field.name,
        }
    }

    fn misspelled_field(&self, spec: &Spec) -> Option<&'static Field> {
        let field = resembled_field(self.name)?;

        // Proxies and tracing libraries add headers such as `Request-Id`.
        if self.kind == "header" && field.headers.is_empty() {
            return None;
        }

        (!self.is(field) && affects(field, spec) && self.fits(field)).then_some(field)
    }
}

/// An argument that was evidently meant as `field`.
pub(crate) struct Misspelling<'a> {
    kind: &'static str,
    name: &'a str,
    pub(crate) field: &'static Field,
}

impl<'a> Misspelling<'a> {
    pub(in crate::cache) fn in_json(name: &'a str, field: &'static Field) -> Self {
        Self { kind: "field", name, field }
    }

    /// The first misspelling of a field that is neither among the `arguments` nor given elsewhere in the request.
    pub(crate) fn find<I: Iterator<Item = Argument<'a>>>(
        spec: &Spec,
        arguments: impl Fn() -> I,
        is_given_elsewhere: impl Fn(&str) -> bool,
    ) -> Option<Self> {
        // Remembered so that many similar names do not each cause a search of the whole request.
        let mut given = Vec::new();

        for argument in arguments() {
            let Some(field) = argument.misspelled_field(spec) else { continue };
            if given.contains(&field.name) {
                continue;
            }

            if !arguments().any(|other| other.is(field)) && !is_given_elsewhere(field.name) {
                return Some(Self { kind: argument.kind, name: argument.name, field });
            }
            given.push(field.name);
        }

        None
    }

    /// The first misspelling among the headers of a NATS message whose fields are in `json`.
    pub(in crate::cache) fn in_headers(spec: &Spec, headers: &'a [(String, String)], json: &[u8]) -> Option<Self> {
        let arguments = move || headers.iter().map(|(name, value)| Argument::header(name, value));
        Self::find(spec, arguments, |name| has_field(json, name))
    }

    /// The rejection, which suggests the field, parameter or header (`kind`) called `name`.
    pub(crate) fn suggest(&self, kind: &str, name: &str) -> ServiceError {
        let given = self.name.escape_debug();
        let unit = if self.field.name == "ttl" { " Its unit is seconds" } else { "" };

        bad_request(format!("unknown {} \"{given}\"; did you mean the {kind} \"{name}\"?{unit}", self.kind))
    }

    /// The rejection of a request that takes its options as JSON fields.
    pub(crate) fn suggest_field(&self) -> ServiceError {
        self.suggest("field", self.field.name)
    }
}
