//! Requests and responses, independent of the front end that carries them.

use std::fmt;

use bytes::Bytes;
use nats_ring::cache::Version;
use nats_ring::types::Consistency;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Command {
    Get,
    Exists,
    Inspect,
    Set,
    GetOrSet,
    GetAndSet,
    Append,
    Merge,
    Incr,
    Delete,
    Evict,
    Take,
    Touch,
    Persist,
    GetAndTouch,
    GetOrLoad,
    GiveUp,
}

/// The commands that the model knows. A test compares them with the product's command table.
pub(crate) const COMMANDS: [(Command, &str); 17] = [
    (Command::Get, "get"),
    (Command::Exists, "exists"),
    (Command::Inspect, "inspect"),
    (Command::Set, "set"),
    (Command::GetOrSet, "get-or-set"),
    (Command::GetAndSet, "get-and-set"),
    (Command::Append, "append"),
    (Command::Merge, "merge"),
    (Command::Incr, "incr"),
    (Command::Delete, "delete"),
    (Command::Evict, "evict"),
    (Command::Take, "take"),
    (Command::Touch, "touch"),
    (Command::Persist, "persist"),
    (Command::GetAndTouch, "get-and-touch"),
    (Command::GetOrLoad, "get-or-load"),
    (Command::GiveUp, "give-up"),
];

impl Command {
    pub(crate) fn name(self) -> &'static str {
        COMMANDS.iter().find(|(command, _)| *command == self).unwrap().1
    }

    pub(crate) fn is_read_only(self) -> bool {
        matches!(self, Self::Get | Self::Exists | Self::Inspect)
    }

    pub(crate) fn takes_value(self) -> bool {
        matches!(self, Self::Set | Self::GetOrSet | Self::GetAndSet | Self::Append | Self::Merge)
    }

    pub(crate) fn removes(self) -> bool {
        matches!(self, Self::Delete | Self::Evict | Self::Take)
    }

    pub(crate) fn is_batchable(self) -> bool {
        !matches!(self, Self::Inspect | Self::GetAndSet | Self::Take | Self::GetOrLoad | Self::GiveUp)
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Value {
    Json(serde_json::Value),
    Binary(Bytes),
}

impl Value {
    /// Invalid JSON becomes a binary value, which then differs from the model's.
    pub(crate) fn decode(bytes: Bytes, is_json: bool) -> Self {
        if !is_json {
            return Self::Binary(bytes);
        }

        serde_json::from_slice(&bytes).map_or(Self::Binary(bytes), Self::Json)
    }

    pub(crate) fn number(number: i64) -> Self {
        Self::Json(number.into())
    }

    pub(crate) fn bytes(&self) -> Bytes {
        match self {
            Self::Json(json) => json.to_string().into(),
            Self::Binary(bytes) => bytes.clone(),
        }
    }

    pub(crate) fn content_type(&self) -> &'static str {
        match self {
            Self::Json(_) => "application/json",
            Self::Binary(_) => "image/png",
        }
    }

    /// Whether the table's check constraint rejects the value.
    pub(crate) fn is_forbidden(&self) -> bool {
        matches!(self, Self::Json(json) if json.as_i64().is_some_and(i64::is_negative))
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Json(json) => write!(f, "{json}"),
            Self::Binary(bytes) => write!(f, "{bytes:?}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precondition {
    Absent,
    Version(Version),
    Permit(Version),
}

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) command: Command,
    pub(crate) key: String,
    /// On `incr`, a misplaced amount.
    pub(crate) value: Option<Value>,
    pub(crate) by: Option<i64>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) new_ttl_ms: Option<u64>,
    /// The freshness of the entry that `get-or-load` asks for, which must not affect the permit.
    pub(crate) max_age_seconds: Option<u64>,
    pub(crate) tags: Vec<String>,
    pub(crate) condition: Option<Precondition>,
    pub(crate) consistency: Consistency,
    /// The request has an option that the command may reject, but must not ignore.
    pub(crate) may_be_rejected: bool,
}

impl Request {
    pub(crate) fn new(command: Command, key: &str) -> Self {
        Self {
            command,
            key: key.to_owned(),
            value: None,
            by: None,
            ttl_ms: None,
            new_ttl_ms: None,
            max_age_seconds: None,
            tags: Vec::new(),
            condition: None,
            consistency: Consistency::Quorum,
            may_be_rejected: false,
        }
    }

    pub(crate) fn storing(command: Command, key: &str, json: serde_json::Value) -> Self {
        Self { value: Some(Value::Json(json)), ..Self::new(command, key) }
    }

    /// Whether the request can produce a value that the check constraint rejects.
    pub(crate) fn may_be_forbidden(&self) -> bool {
        self.value.as_ref().is_some_and(Value::is_forbidden) || self.by.is_some_and(i64::is_negative)
    }
}

fn write_field(f: &mut fmt::Formatter<'_>, name: &str, field: Option<impl fmt::Debug>) -> fmt::Result {
    field.map_or(Ok(()), |field| write!(f, " {name}={field:?}"))
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.command.name(), self.key)?;
        write_field(f, "value", self.value.as_ref())?;
        write_field(f, "by", self.by)?;
        write_field(f, "ttl_ms", self.ttl_ms)?;
        write_field(f, "new_ttl_ms", self.new_ttl_ms)?;
        write_field(f, "max-age", self.max_age_seconds)?;
        write_field(f, "tags", Some(&self.tags).filter(|tags| !tags.is_empty()))?;
        write_field(f, "consistency", Some(self.consistency).filter(|level| *level != Consistency::Quorum))?;

        match self.condition {
            None => Ok(()),
            Some(Precondition::Absent) => write!(f, " if_absent"),
            Some(Precondition::Version(version) | Precondition::Permit(version)) => write!(f, " if_version={version}"),
        }
    }
}

/// A successful response. A field is `None` if the front end does not report it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Response {
    /// Whether the key had an entry before the command. For `give-up`, whether the permit was valid.
    pub(crate) existed: Option<bool>,
    pub(crate) value: Option<Value>,
    /// The version of the entry after the command.
    pub(crate) version: Option<Version>,
    pub(crate) tags: Option<Vec<String>>,
    pub(crate) permit: Option<Version>,
    pub(crate) permit_ms: Option<u64>,
    /// How far the response may be behind the owner.
    pub(crate) stale_ms: Option<u64>,
}

impl Response {
    pub(crate) fn existed(existed: bool) -> Self {
        Self { existed: Some(existed), ..Self::default() }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ok")?;
        write_field(f, "existed", self.existed)?;
        write_field(f, "value", self.value.as_ref())?;
        write_field(f, "version", self.version.map(|version| version.to_string()))?;
        write_field(f, "tags", self.tags.as_ref())?;
        write_field(f, "permit", self.permit.map(|permit| permit.to_string()))?;
        write_field(f, "permit_ms", self.permit_ms)?;

        write_field(f, "stale_ms", self.stale_ms)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Failure {
    pub(crate) code: String,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: &str, message: impl ToString) -> Self {
        Self { code: code.to_owned(), message: message.to_string() }
    }

    /// Whether the error is the command's result, which the model predicts, and not a failure of the ring.
    pub(crate) fn is_verdict(&self) -> bool {
        ["bad_request", "precondition_failed", "write_refused"].contains(&&*self.code)
    }

    pub(crate) fn may_have_executed(&self) -> bool {
        !["unavailable", "not_enough_replicas", "overloaded", "load_failed", "loading"].contains(&&*self.code)
    }
}

pub(crate) type Outcome = Result<Response, Failure>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Invalidation {
    All,
    Prefix(&'static str),
    Tag(&'static str),
}
