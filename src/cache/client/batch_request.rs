//! Parses the body of a JSON batch: first into its commands' fields, then into the commands, which borrow from them.

use std::borrow::Cow;

use bytes::Bytes;
use serde::de::Error as _;
use serde_json::Error;

use super::cache_client::{CacheClient, named_request_id};
use crate::cache::model::encoding::{json_error_cause, strip_bom};
use crate::cache::model::limits::{MAX_BATCH, bad_request, too_large};
use crate::cache::protocol::command::Command;
use crate::cache::protocol::fields::Field;
use crate::cache::protocol::json::{RequestFields, Scanner, scan_unknown_value};
use crate::cache::protocol::misnamed_fields::reject_options_outside_body;
use crate::cache::protocol::misspellings::Misspelling;
use crate::cache::protocol::table;
use crate::service::ServiceError;
use crate::types::{Consistency, RequestId};

const EXPECTED: &str = r#"{"commands":[{"command":"get","key":…},…]}"#;

/// A batch whose commands are split into fields, but not yet validated.
pub(crate) struct BatchRequest<'a> {
    /// A malformed command fails alone.
    pub(crate) commands: Vec<Result<RequestFields<'a>, ServiceError>>,
    pub(super) request_id: Option<String>,
}

/// A field of the batch itself, other than `commands` and `request_id`.
struct OtherField {
    name: String,
    /// The field that the name resembles and the value fits.
    resembled: Option<&'static Field>,
}

impl<'a> BatchRequest<'a> {
    /// Parses `{"commands":[…]}`, or the bare array.
    ///
    /// # Errors
    /// `bad_request` if the body is malformed, `too_large` if it has too many commands.
    pub(crate) fn parse(body: &'a [u8]) -> Result<Self, ServiceError> {
        let body = strip_bom(body);

        // Every valid command is an object, so this bounds their number and the list is never moved.
        let capacity = memchr::memchr_iter(b'{', body).count().min(MAX_BATCH);
        let mut request = Self { commands: Vec::with_capacity(capacity), request_id: None };
        let mut other_fields = Vec::new();

        let count = request.scan_body(&mut Scanner::new(body), &mut other_fields).map_err(|error| {
            let reason = json_error_cause(body, &error);
            bad_request(format!("batch: expected {EXPECTED}: {reason}"))
        })?;

        request.reject_options(&other_fields)?;

        if count > MAX_BATCH {
            return Err(too_large(format!("batch: {count} commands are over the limit of {MAX_BATCH}")));
        }

        request.request_id.take_if(|id| id.is_empty());

        // Values that are objects make the estimate too high, and the admission budget counts only the commands.
        if request.commands.capacity() > 2 * count {
            request.commands.shrink_to_fit();
        }

        Ok(request)
    }

    /// Rejects options, such as a TTL, that are set on the batch instead of in a command and would be ignored.
    fn reject_options(&self, other_fields: &[OtherField]) -> Result<(), ServiceError> {
        // The checks need a command, and `set` stands for any.
        let spec = table::find("set")?;
        reject_options_outside_body(spec, b"", other_fields.iter().map(|other| ("batch: field", other.name.as_str())))?;

        for other in other_fields {
            let Some(field) = other.resembled else { continue };

            let is_given = field.name == "request_id" && self.request_id.is_some();
            if field.is_taken_by(spec) && !is_given {
                return Err(Misspelling::in_json(&other.name, field).suggest_field());
            }
        }
        Ok(())
    }

    /// Returns the number of commands.
    fn scan_body(&mut self, scanner: &mut Scanner<'a>, other_fields: &mut Vec<OtherField>) -> Result<usize, Error> {
        let mut count = None;

        if scanner.peek() == Some(b'{') {
            scanner.object(|scanner, name| {
                match name {
                    "commands" if count.is_some() => return Err(Error::duplicate_field("commands")),
                    "commands" => count = Some(self.scan_commands(scanner)?),
                    "request_id" if self.request_id.is_some() => return Err(Error::duplicate_field("request_id")),
                    "request_id" => {
                        let id = serde_json::from_str(scanner.value()?);
                        self.request_id = id.map_err(|_| Error::custom("field \"request_id\" must be a string"))?;
                    }
                    _ => {
                        let resembled = scan_unknown_value(name, scanner)?;
                        other_fields.push(OtherField { name: name.to_owned(), resembled });
                    }
                }

                Ok(())
            })?;
        } else {
            count = Some(self.scan_commands(scanner)?);
        }

        scanner.end()?;
        count.ok_or_else(|| Error::missing_field("commands"))
    }

    /// Keeps the first `MAX_BATCH` commands, and returns the number of all.
    fn scan_commands(&mut self, scanner: &mut Scanner<'a>) -> Result<usize, Error> {
        if scanner.peek() != Some(b'[') {
            return scanner.skip_value().and(Err(Error::custom("invalid type, expected a list of commands")));
        }

        let mut count = 0;
        scanner.array(|scanner| {
            count += 1;

            if count > MAX_BATCH {
                return scanner.skip_value().map(drop);
            }

            let mut fields = RequestFields::default();
            let accepted = fields.scan("batch", scanner)?;
            self.commands.push(accepted.map(|()| fields));

            Ok(())
        })?;

        Ok(count)
    }
}

/// A parsed command of a batch.
pub(crate) struct BatchItem<'a> {
    pub(crate) command: Command<'a>,
    /// Boxed because few commands have any.
    options: Option<Box<ItemOptions>>,
    pub(crate) key: Cow<'a, [u8]>,
}

/// The options of one command, which take precedence over those of the batch.
struct ItemOptions {
    consistency: Option<Consistency>,
    request_id: Option<Bytes>,
}

impl BatchItem<'_> {
    #[inline]
    pub(super) fn consistency(&self, batch_client: &CacheClient) -> Option<Consistency> {
        self.options.as_ref().and_then(|options| options.consistency).or(batch_client.consistency)
    }

    /// The ID under which the owner records the command at this index, if the caller has given one and the command
    /// needs it.
    #[inline]
    pub(super) fn request_id(
        &self,
        batch_client: &CacheClient,
        index: usize,
    ) -> Result<Option<RequestId>, ServiceError> {
        self.with_id_name(batch_client, index, |name| named_request_id(name, self.command.name(), &self.key))
            .transpose()
    }

    /// The client that routes the command at this index.
    pub(super) fn client<'c>(&self, batch_client: &'c CacheClient, index: usize) -> Cow<'c, CacheClient> {
        let request_id = self.with_id_name(batch_client, index, Bytes::copy_from_slice);
        if request_id.is_none() && self.options.is_none() {
            return Cow::Borrowed(batch_client);
        }

        let mut client = batch_client.clone();
        client.consistency = self.consistency(batch_client);
        client.request_id = request_id;

        Cow::Owned(client)
    }

    /// Calls `convert` with the command's own request ID, or else one that is derived from the batch's.
    #[inline]
    fn with_id_name<T>(&self, batch_client: &CacheClient, index: usize, convert: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let own_id = self.options.as_ref().and_then(|options| options.request_id.as_deref());

        match (own_id, batch_client.request_id()) {
            (None, None) => None,
            _ if self.command.is_idempotent() => None,
            (Some(own_id), _) => Some(convert(own_id)),
            (None, Some(batch_id)) => Some(convert(&RequestId::name_in_batch(batch_id, index))),
        }
    }
}

/// Builds and validates each command.
pub(crate) fn parse_items<'a>(
    batch_client: &CacheClient,
    commands: &'a [Result<RequestFields<'a>, ServiceError>],
) -> Vec<Result<BatchItem<'a>, ServiceError>> {
    let limits = batch_client.limits();
    let id_error = batch_client.request_id().and_then(|batch_id| named_request_id(batch_id, "batch", &[]).err());

    let parse = |fields: &'a Result<RequestFields<'a>, ServiceError>| {
        let fields = fields.as_ref().map_err(Clone::clone)?;
        let spec = table::find_in_any_case(&fields.command()?)?;
        if !spec.is_batchable {
            return Err(bad_request(format!("{}: not allowed in a batch; send it as a separate request", spec.name)));
        }

        let key = fields.borrowed_key(spec.name)?;
        let command = fields.parse_arguments(spec, &limits)?;
        let options = if fields.has_rare_fields() { parse_options(fields)? } else { None };

        match &id_error {
            Some(error) => Err(error.clone()),
            None => Ok(BatchItem { command, options, key }),
        }
    };

    commands.iter().map(parse).collect()
}

fn parse_options(fields: &RequestFields<'_>) -> Result<Option<Box<ItemOptions>>, ServiceError> {
    let consistency = fields.consistency()?;
    let request_id = fields.request_id()?;
    if consistency.is_none() && request_id.is_none() {
        return Ok(None);
    }

    Ok(Some(Box::new(ItemOptions { consistency, request_id })))
}
