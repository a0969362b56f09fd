//! Parses the body of a JSON batch into its commands' fields.

use std::fmt;

use serde::de::{DeserializeSeed, Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::cache::model::encoding::{strip_bom, wrong_encoding_hint};
use crate::cache::model::limits::{MAX_BATCH, bad_request, too_large};
use crate::cache::protocol::json::RequestFields;
use crate::cache::protocol::misnamed_fields::reject_options_outside_body;
use crate::cache::protocol::table;
use crate::service::ServiceError;

/// A batch whose commands are split into fields, but not yet validated.
pub(super) struct BatchRequest<'a> {
    pub(super) commands: Vec<Result<RequestFields<'a>, ServiceError>>,
    pub(super) request_id: Option<String>,
}

impl<'a> BatchRequest<'a> {
    /// Parses `{"commands":[…]}`, or the bare array.
    ///
    /// # Errors
    /// `bad_request` if the body is malformed, `too_large` if it has too many commands.
    pub(super) fn parse(body: &'a [u8]) -> Result<Self, ServiceError> {
        let body = strip_bom(body);
        let in_one_pass = std::str::from_utf8(body).ok().and_then(|text| {
            // Every command is an object, so this bounds their number and the list is never moved.
            let capacity = memchr::memchr_iter(b'{', body).count().min(MAX_BATCH);
            let mut deserializer = serde_json::Deserializer::from_str(text);
            let parsed = deserializer.deserialize_any(BodyVisitor(Vec::with_capacity(capacity))).ok()?;
            deserializer.end().ok().map(|()| parsed)
        });
        match in_one_pass {
            Some(parsed) => Body::<WellFormed<'a>>::into_request(parsed, |WellFormed(fields)| fields),
            // A malformed command fails alone, so each is parsed by itself.
            None => serde_json::from_slice::<Body<&RawValue>>(body)
                .map_err(|error| {
                    let reason = wrong_encoding_hint(body).map_or_else(|| error.to_string(), str::to_owned);
                    bad_request(format!("batch: expected {EXPECTED}: {reason}"))
                })?
                .into_request(|command| RequestFields::read("batch", command.get().as_bytes())),
        }
    }
}

const EXPECTED: &str = r#"{"commands":[{"command":"get","key":…},…]}"#;

/// A command in the form that [`BatchRequest`] holds, so that the list is not copied.
struct WellFormed<'a>(Result<RequestFields<'a>, ServiceError>);

impl<'de> Deserialize<'de> for WellFormed<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        RequestFields::deserialize(deserializer).map(|fields| Self(Ok(fields)))
    }
}

/// The body of a batch with commands of type `C`.
struct Body<C> {
    /// The first `MAX_BATCH` commands.
    commands: Vec<C>,
    command_count: usize,
    request_id: Option<String>,
    other_fields: Vec<String>,
}

impl<C> Body<C> {
    fn into_request<'a>(
        self,
        read: impl Fn(C) -> Result<RequestFields<'a>, ServiceError>,
    ) -> Result<BatchRequest<'a>, ServiceError> {
        // Reject options, such as a TTL, that are set on the batch instead of in a command and would be ignored. The
        // check needs a command, and `set` stands for any.
        let other_fields = self.other_fields.iter().map(|name| ("batch: field", name.as_str()));
        reject_options_outside_body(table::find("set")?, b"", other_fields)?;
        if self.command_count > MAX_BATCH {
            return Err(too_large(format!("batch: {} commands are over the limit of {MAX_BATCH}", self.command_count)));
        }
        let request_id = self.request_id.filter(|id| !id.is_empty());
        let mut commands: Vec<_> = self.commands.into_iter().map(read).collect();
        // Values that are objects make the estimate too high, and the admission budget counts only the commands.
        if commands.capacity() > 2 * commands.len() {
            commands.shrink_to_fit();
        }
        Ok(BatchRequest { commands, request_id })
    }
}

impl<'de, C: Deserialize<'de>> Deserialize<'de> for Body<C> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(BodyVisitor(Vec::new()))
    }
}

/// Reads a body, or as a seed the value of its field `commands`, into this empty list.
struct BodyVisitor<C>(Vec<C>);

impl<'de, C: Deserialize<'de>> DeserializeSeed<'de> for BodyVisitor<C> {
    type Value = Body<C>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Body<C>, D::Error> {
        deserializer.deserialize_seq(self)
    }
}

impl<'de, C: Deserialize<'de>> Visitor<'de> for BodyVisitor<C> {
    type Value = Body<C>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of commands")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Body<C>, A::Error> {
        let Self(mut commands) = self;
        while commands.len() < MAX_BATCH
            && let Some(command) = list.next_element()?
        {
            commands.push(command);
        }
        let mut command_count = commands.len();
        while command_count >= MAX_BATCH && list.next_element::<IgnoredAny>()?.is_some() {
            command_count += 1;
        }
        Ok(Body { commands, command_count, request_id: None, other_fields: Vec::new() })
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Body<C>, A::Error> {
        let (mut list, mut request_id, mut other_fields) = (None, None, Vec::new());
        while let Some(name) = map.next_key::<String>()? {
            match name.as_str() {
                "commands" if list.is_some() => return Err(A::Error::duplicate_field("commands")),
                "commands" => list = Some(map.next_value_seed(Self(std::mem::take(&mut self.0)))?),
                "request_id" if request_id.is_some() => return Err(A::Error::duplicate_field("request_id")),
                "request_id" => request_id = map.next_value()?,
                _ => {
                    map.next_value::<IgnoredAny>()?;
                    other_fields.push(name);
                }
            }
        }
        Ok(Body { request_id, other_fields, ..list.ok_or_else(|| A::Error::missing_field("commands"))? })
    }
}
