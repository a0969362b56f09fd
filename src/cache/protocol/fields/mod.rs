//! The table of request fields, and which commands take each of them.
//!
//! Every front end checks the names in a request against this table, whether they arrive as JSON fields, query
//! parameters or headers. A name in the table is honoured or rejected, never ignored.

use super::table::{Spec, Takes, TakesTtl};
use crate::service::ServiceError;

/// One argument that a request can have.
pub(crate) struct Field {
    /// The name in JSON and in a query string.
    pub(crate) name: &'static str,
    /// The headers with the same meaning, that of NATS before that of HTTP. Headers that every front end satisfies are
    /// not listed.
    pub(crate) headers: &'static [&'static str],
    is_taken_by: fn(&Spec) -> bool,
}

const fn field(name: &'static str, headers: &'static [&'static str], is_taken_by: fn(&Spec) -> bool) -> Field {
    Field { name, headers, is_taken_by }
}

fn takes_value(spec: &Spec) -> bool {
    spec.takes == Takes::Value
}

/// Every field that some request takes.
pub(crate) static FIELDS: [Field; 21] = [
    field("key", &[], |_| true),
    field("value", &[], takes_value),
    field("value_base64", &[], takes_value),
    field("content_type", &[], takes_value),
    field("encoding", &[], takes_value),
    field("tags", &["Nats-Ring-Tags", "Cache-Tag"], takes_value),
    field("by", &[], |spec| spec.takes == Takes::Number),
    field("ttl", &["Nats-Ring-Ttl"], |spec| spec.ttl != TakesTtl::No),
    field("new_ttl", &["Nats-Ring-New-Ttl"], |spec| spec.new_ttl),
    field("refresh", &[], |spec| spec.refresh),
    field("if_version", &["If-Match"], |spec| spec.condition),
    field("if_absent", &["If-None-Match"], |spec| spec.condition && !spec.needs_permit),
    field("consistency", &["Nats-Ring-Consistency", "Consistency"], |_| true),
    field("request_id", &[], |_| true),
    field("read_from", &["Read-From"], |_| true),
    // Only `GET` and `HEAD` of an entry take this one.
    field("cacheable", &[], |_| false),
    // Only operations on many keys take these.
    field("prefix", &[], |_| false),
    field("tag", &[], |_| false),
    field("all", &[], |_| false),
    field("limit", &[], |_| false),
    field("cursor", &[], |_| false),
];

impl Field {
    /// The field that a JSON field or a query parameter names.
    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        FIELDS.iter().find(|field| field.name == name)
    }

    /// The field that a header stands for.
    pub(crate) fn of_header(name: &str) -> Option<&'static Self> {
        FIELDS.iter().find(|field| field.headers.iter().any(|header| header.eq_ignore_ascii_case(name)))
    }

    pub(crate) fn is_taken_by(&self, spec: &Spec) -> bool {
        (self.is_taken_by)(spec)
    }

    /// Whether the command satisfies the field whatever its value: the owner satisfies every read preference, and a
    /// read can always be repeated.
    pub(crate) fn is_always_satisfied_by(&self, spec: &Spec) -> bool {
        self.name == "read_from" || self.name == "request_id" && spec.is_read_only
    }

    /// Whether this JSON text asks for nothing: it is a zero value, or the default content type.
    pub(crate) fn is_default(&self, json: &str) -> bool {
        is_unset(json) || self.name == "content_type" && json == r#""application/json""#
    }

    /// Rejects the field if the command does not take it. `kind` and `name` say how it was sent, such as "header" and
    /// "Cache-Tag".
    pub(crate) fn check(&self, spec: &Spec, kind: &str, name: &str) -> Result<(), ServiceError> {
        if self.is_taken_by(spec) {
            return Ok(());
        }

        let taken: Vec<_> = FIELDS.iter().filter(|field| field.is_taken_by(spec)).map(|field| field.name).collect();
        Err(ServiceError::bad_request(format!(
            "{}: {kind} \"{name}\" does not apply to this command, whose arguments are \"{}\"",
            spec.name,
            taken.join("\", \"")
        )))
    }
}

/// Whether this JSON text is a zero value. Clients that share one request type between commands send such values for
/// the fields that a command does not use.
pub(crate) fn is_unset(json: &str) -> bool {
    matches!(json, "null" | "false" | "\"\"" | "[]") || !json.starts_with('"') && json.parse() == Ok(0.0_f64)
}

#[cfg(test)]
mod tests;
