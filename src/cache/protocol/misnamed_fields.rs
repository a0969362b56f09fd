//! Detects unknown fields, parameters and headers that look like misnamed options.
//!
//! Such a name is rejected if the option would affect the command. Ignoring the option could leave an entry without its
//! TTL, overwrite an entry that a condition should protect, let an entry escape invalidation by tag, or lose a write in
//! a crash. The names here are rejected whatever their value; `misspellings` handles those that need more evidence.

use super::fields::Field;
use super::table::{Spec, Takes, TakesTtl};
use crate::service::ServiceError;
use crate::types::json_field;

/// The option that an unknown name appears to mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IntendedOption {
    Ttl,
    Condition,
    Tags,
    Consistency,
}

/// Names that other systems use, in lower case without punctuation.
const TTL: &[&str] = &[
    "ttl",
    "ttlms",
    "ttls",
    "ttlsec",
    "ttlseconds",
    "xttl",
    "newttl",
    "ex",
    "px",
    "exat",
    "pxat",
    "exp",
    "expire",
    "expires",
    "expirein",
    "expiresin",
    "expireat",
    "expiresat",
    "expiry",
    "expiration",
    "maxage",
    "timetolive",
    "lifetime",
    "timeout",
    "surrogatecontrol",
    "cdncachecontrol",
];
const CONDITION: &[&str] =
    &["nx", "xx", "ifabsent", "ifnotexists", "ifexists", "onlyifabsent", "ifversion", "ifmatch", "ifnonematch", "cas"];
const CONSISTENCY: &[&str] =
    &["consistency", "consistencylevel", "writeconsistency", "readconsistency", "writeconcern", "readconcern", "acks"];
const TAGS: &[&str] = &["tag", "tags", "cachetag", "cachetags", "surrogatekey", "surrogatekeys"];

impl IntendedOption {
    /// Classifies a name, ignoring case and punctuation.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        let mut buffer = [0; 32];
        let letters = letters_of(name, &mut buffer)?;

        let names =
            [(Self::Ttl, TTL), (Self::Condition, CONDITION), (Self::Tags, TAGS), (Self::Consistency, CONSISTENCY)];
        names.into_iter().find(|(_, names)| names.contains(&letters)).map(|(intended, _)| intended)
    }

    /// Whether the option would affect this command.
    pub(crate) fn affects(self, spec: &Spec) -> bool {
        match self {
            Self::Ttl => spec.ttl != TakesTtl::No,
            Self::Condition => !spec.is_read_only,
            Self::Tags => spec.takes == Takes::Value,
            Self::Consistency => true,
        }
    }
}

/// The name in lower case, without punctuation or the prefix of a NATS header. `None` if it is longer than any option.
///
/// This runs for every header of every write, so it does not allocate.
pub(super) fn letters_of<'b>(name: &str, buffer: &'b mut [u8; 32]) -> Option<&'b str> {
    let mut length = 0;
    for letter in name.bytes().filter(u8::is_ascii_alphanumeric) {
        *buffer.get_mut(length)? = letter.to_ascii_lowercase();
        length += 1;
    }

    let letters = std::str::from_utf8(&buffer[..length]).ok()?;
    Some(letters.strip_prefix("natsring").unwrap_or(letters.trim_prefix("nats")))
}

/// Whether `json` is an object in which this field is present and not null.
pub(crate) fn has_field(json: &[u8], name: &str) -> bool {
    matches!(json_field(json, name), Ok(Some(value)) if value != "null")
}

/// Rejects a parameter or header that accompanies a JSON body and names an option that only a field can set. It is
/// tolerated if `json` has that field too, which then takes precedence. `json` is empty for a batch.
///
/// Each item of `options` is a kind, such as "header", for the error message, and a name.
pub(crate) fn reject_options_outside_body<'n>(
    spec: &Spec,
    json: &[u8],
    options: impl IntoIterator<Item = (&'n str, &'n str)>,
) -> Result<(), ServiceError> {
    for (kind, name) in options {
        let defined = if kind == "header" { Field::of_header(name) } else { Field::named(name) };
        let intended = IntendedOption::from_name(name).filter(|intended| intended.affects(spec));
        let fields: &[&str] = match (defined, intended) {
            (Some(field), _) if field.is_always_satisfied_by(spec) => continue,
            (Some(field), _) => {
                if !json.is_empty() {
                    field.check(spec, kind, name)?;
                }

                std::slice::from_ref(&field.name)
            }
            (None, Some(IntendedOption::Ttl)) => &["ttl"],
            (None, Some(IntendedOption::Condition)) => &["if_absent", "if_version"],
            (None, Some(IntendedOption::Tags)) => &["tags"],
            (None, Some(IntendedOption::Consistency)) => &["consistency"],
            (None, None) => continue,
        };

        if !fields.iter().any(|field| has_field(json, field)) {
            let name = name.escape_debug();
            let fields = fields.join("\" or \"");
            return Err(ServiceError::bad_request(format!(
                "{kind} \"{name}\" is not supported here; set the field \"{fields}\" in the command instead"
            )));
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn option_names_of_other_systems_are_recognised_in_any_spelling() {
        for (name, intended) in [
            ("expiresAt", Some(IntendedOption::Ttl)),
            ("new-ttl", Some(IntendedOption::Ttl)),
            ("Nats-Ring-New-Ttl", Some(IntendedOption::Ttl)),
            ("Nats-TTL", Some(IntendedOption::Ttl)),
            ("ifAbsent", Some(IntendedOption::Condition)),
            ("NX", Some(IntendedOption::Condition)),
            ("Surrogate-Key", Some(IntendedOption::Tags)),
            ("Nats-Ring-Tag", Some(IntendedOption::Tags)),
            ("consistencyLevel", Some(IntendedOption::Consistency)),
            ("comment", None),
            ("version", None),
        ] {
            assert_eq!(IntendedOption::from_name(name), intended, "{name}");
        }
    }
}
