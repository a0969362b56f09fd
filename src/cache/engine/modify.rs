//! Read-modify-write commands under a partition's lock: increment, append, merge, replace and take.
//!
//! A modification is evaluated twice. The first evaluation runs before entries are evicted to make room, so a rejected
//! request never evicts any. The second, under the write lock, is authoritative. Replicas receive the result as an
//! ordinary write.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;

use super::context::CommandContext;
use super::store::CacheStore;
use super::ttl::is_sliding;
use super::writes::{self, NewValue, check_condition, check_condition_or_permit, rejection_based_on};
use crate::cache::model::condition::Condition;
use crate::cache::model::content_type;
use crate::cache::model::item::{Item, max_weight};
use crate::cache::model::limits::Limits;
use crate::cache::model::merge::{concat_json, merge_patch};
use crate::cache::model::number::expected_number;
use crate::cache::model::rejection::RejectedRequest;
use crate::cache::model::tags::{is_tagged, media_type_of, with_tags_of};
use crate::cache::protocol::command::{CacheResponse, Encode, found_entry};
use crate::cache::storage::change::Effect;
use crate::cache::storage::dedup::DedupOutcome;
use crate::cache::storage::partition::PartitionData;
use crate::cache::storage::permits::LoadedValue;
use crate::cache::storage::stats::add;
use crate::service::ServiceError;
use crate::types::{Decimal, ErrorCode, Time, Version};

/// Headroom for a number that grows between the two evaluations.
const NUMBER_HEADROOM_BYTES: usize = 32;
/// Longest value that an error message quotes.
const QUOTED_MAX_BYTES: usize = 40;

/// An operation that computes a new entry from the current one.
pub(super) enum Modification<'a> {
    /// Adds to an integer. A missing entry counts as 0.
    Increment { by: i64, ttl: Option<Duration> },
    /// Adds to a decimal number. A missing entry counts as 0. `new_ttl` applies only if the entry is created.
    Add { by: Decimal, ttl: Option<Duration>, new_ttl: Option<Duration> },
    /// Appends to text, an array, or bytes of the same content type.
    Append(NewValue<'a>),
    /// Applies this JSON merge patch.
    Merge(NewValue<'a>),
    /// Replaces the entry and returns the previous one.
    Replace(NewValue<'a>),
}

/// The numbers that an addition accepts as the current value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NumberKind {
    Integer,
    /// Integers and decimal fractions.
    Decimal,
}

/// The result of evaluating a modification against the current entry.
enum Evaluation<'a> {
    /// The request was already executed. Holds its response and the version of its write.
    Replayed(Bytes, Version),
    /// The write to make.
    Write { modified: ModifiedEntry<'a>, response: Bytes, outcome: DedupOutcome },
}

/// The entry that results from a modification.
struct ModifiedEntry<'a> {
    value: Cow<'a, [u8]>,
    content_type: Cow<'a, [u8]>,
    ttl: Option<Duration>,
}

impl<'a> Modification<'a> {
    /// Computes the new entry from `item`, the current one.
    fn apply(
        &self,
        context: &CommandContext<'_>,
        item: Option<&Item<'_>>,
        now: Time,
    ) -> Result<ModifiedEntry<'a>, ServiceError> {
        let effective_ttl = |ttl: Option<Duration>| match item {
            Some(item) if is_sliding(item) => ttl.or_else(|| context.sliding_ttl()).or(item.remaining(now)),
            Some(item) => ttl.or(item.remaining(now)),
            None => context.ttl_or_default(ttl),
        };

        let current_type = || Cow::Owned(item.map_or(Vec::new(), |item| item.content_type.to_vec()));

        // A database's NULL is loaded as JSON `null`. Additions and appends treat it like a missing row.
        let is_null = |item: &Item<'_>| item.value.trim_ascii() == b"null" && content_type::is_json(item.content_type);
        let non_null = item.filter(|item| !(context.is_backed && is_null(item)));
        let mut modified = match *self {
            Self::Increment { by, ttl } => {
                let sum = sum(non_null, Decimal::from(by), NumberKind::Integer)?;
                ModifiedEntry { value: encode_number(sum, item), content_type: current_type(), ttl: effective_ttl(ttl) }
            }
            Self::Add { by, ttl, new_ttl } => {
                let ttl = effective_ttl(if item.is_none() { ttl.or(new_ttl) } else { ttl });
                ModifiedEntry {
                    value: encode_number(sum(non_null, by, NumberKind::Decimal)?, item),
                    content_type: current_type(),
                    ttl,
                }
            }
            Self::Append(operand) => {
                let value = match non_null {
                    Some(item) => Cow::Owned(appended(item, &operand)?),
                    None => Cow::Borrowed(operand.bytes),
                };

                let content_type = match item {
                    Some(_) if non_null.is_some() => current_type(),
                    Some(null) => with_tags_of(operand.content_type, null.content_type)?.into(),
                    None => Cow::Borrowed(operand.content_type),
                };

                ModifiedEntry { value, content_type, ttl: effective_ttl(operand.ttl) }
            }
            Self::Merge(patch) => {
                let target = item.map(entry_json).transpose()?;

                // The result is labelled as JSON. A stored content type is the media type (empty for JSON) followed by
                // the tags, so any other media type is cut off.
                let tagged = item.map_or(patch.content_type, |item| item.content_type);
                let content_type = item
                    .filter(|item| content_type::is_json(item.content_type))
                    .map_or_else(|| tagged[media_type_of(tagged).len()..].to_vec(), |item| item.content_type.to_vec());

                let value = merge_patch(target, patch.bytes)?.into();
                ModifiedEntry { value, content_type: content_type.into(), ttl: effective_ttl(patch.ttl) }
            }
            Self::Replace(operand) => {
                let ttl = context.ttl_or_default(operand.ttl);
                ModifiedEntry {
                    value: Cow::Borrowed(operand.bytes),
                    content_type: Cow::Borrowed(operand.content_type),
                    ttl,
                }
            }
        };

        // An append or merge adds its tags to those of the entry.
        if matches!(self, Self::Append(_) | Self::Merge(_)) && is_tagged(self.content_type()) {
            modified.content_type = with_tags_of(&modified.content_type, self.content_type())?.into();
        }

        // A new entry slides like one that `set` stores. An explicit TTL stops an entry from sliding.
        let explicit_ttl = self.explicit_ttl(item.is_none());
        if item.is_none() || explicit_ttl.is_some() {
            let ttl_ms = explicit_ttl.map(|ttl| ttl.as_millis() as u64);
            modified.content_type = context.stored_type(&modified.content_type, ttl_ms)?.into_owned().into();
        }

        Ok(modified)
    }

    /// The explicit TTL of the operation, if any.
    fn explicit_ttl(&self, is_new_entry: bool) -> Option<Duration> {
        match *self {
            Self::Add { ttl, new_ttl, .. } if is_new_entry => ttl.or(new_ttl),
            Self::Increment { ttl, .. } | Self::Add { ttl, .. } => ttl,
            Self::Append(operand) | Self::Merge(operand) | Self::Replace(operand) => operand.ttl,
        }
    }

    fn response<'n>(
        &self,
        previous: Option<&Item<'n>>,
        modified: &ModifiedEntry<'_>,
        version: Version,
        now: Time,
    ) -> CacheResponse<'n> {
        match self {
            Self::Increment { .. } => {
                CacheResponse::Incremented { value: parse_stored_number(&modified.value).unwrap_or_default(), version }
            }
            Self::Add { .. } => {
                let value = parse_stored_number(&modified.value).unwrap_or(Decimal::from(0));
                sum_response(value, version, modified.ttl)
            }
            Self::Append(_) | Self::Merge(_) => CacheResponse::Stored { version, created: previous.is_none() },
            Self::Replace(_) => CacheResponse::Replaced { old: previous.map(|item| found_entry(item, now)), version },
        }
    }

    /// The stored content type of the operand, which includes its tags.
    fn content_type(&self) -> &'a [u8] {
        match self {
            Self::Append(operand) | Self::Merge(operand) | Self::Replace(operand) => operand.content_type,
            Self::Increment { .. } | Self::Add { .. } => b"",
        }
    }

    /// The outcome to keep in the deduplication record. Only an integer sum fits there.
    fn outcome(&self, created: bool, modified: &ModifiedEntry<'_>) -> DedupOutcome {
        match self {
            Self::Increment { .. } | Self::Add { .. } => parse_stored_number::<i64>(&modified.value)
                .map_or(DedupOutcome::Stored { created }, DedupOutcome::Incremented),
            _ => DedupOutcome::Stored { created },
        }
    }

    /// Reconstructs the response for a retry. Dedup records hold no values, so this fails if the response can no longer
    /// be derived.
    fn replay_response(
        &self,
        data: &PartitionData,
        context: &CommandContext<'_>,
        now: Time,
    ) -> Result<Option<(CacheResponse<'static>, Version)>, RejectedRequest> {
        let Some((version, outcome)) = context.recorded_outcome(data)? else { return Ok(None) };

        let remaining_ttl = data.map.peek_key(context.key, now).and_then(|item| item.remaining(now));
        let response = match (self, outcome) {
            (Self::Increment { .. }, DedupOutcome::Incremented(value)) => CacheResponse::Incremented { value, version },
            (Self::Add { .. }, DedupOutcome::Incremented(value)) => {
                sum_response(Decimal::from(value), version, remaining_ttl)
            }
            (Self::Append(_) | Self::Merge(_), DedupOutcome::Stored { created }) => {
                CacheResponse::Stored { version, created }
            }
            (Self::Replace(_), DedupOutcome::Stored { created: true }) => {
                CacheResponse::Replaced { old: None, version }
            }
            // A fractional sum is not in the record, so read it from the entry if that has not been written since.
            (Self::Add { .. }, _) => {
                let item = data.map.peek_key(context.key, now).filter(|item| item.version == version);
                let value = item.and_then(|item| parse_stored_number(item.value));
                sum_response(value.ok_or_else(|| RejectedRequest::response_gone(version))?, version, remaining_ttl)
            }
            _ => return Err(RejectedRequest::response_gone(version)),
        };

        Ok(Some((response, version)))
    }
}

fn sum_response(value: Decimal, version: Version, remaining_ttl: Option<Duration>) -> CacheResponse<'static> {
    // Round up, so that a live entry never reports a TTL of zero.
    match remaining_ttl.map(|ttl| ttl.as_nanos().div_ceil(1_000_000) as u64) {
        Some(remaining_ttl_ms) => CacheResponse::ExpiringSum { value, version, remaining_ttl_ms },
        None => CacheResponse::Sum { value, version },
    }
}

/// Applies a modification to an entry if the condition holds.
pub(super) fn modify(
    store: &CacheStore,
    context: &CommandContext<'_>,
    modification: &Modification<'_>,
    condition: &Condition,
    limits: &Limits,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let loaded = LoadedValue { key, content_type: modification.content_type(), now };

    let evaluate = |data: &PartitionData| {
        context.ensure_serving(data, now)?;

        if let Some((response, version)) = modification.replay_response(data, context, now)? {
            return Ok::<_, RejectedRequest>(Evaluation::Replayed(encode(&response)?, version));
        }

        let item = data.map.peek_key(key, now);
        check_condition_or_permit(data, loaded, condition, item.map(|item| item.version))?;

        let modified = modification.apply(context, item.as_ref(), now).map_err(rejection_based_on(data, item))?;
        limits.check_value(&modified.value).map_err(rejection_based_on(data, item))?;

        let version = data.next_version(grant.epoch());

        // Encode before changing anything, so that an encoding failure leaves the entry untouched.
        let response = encode(&modification.response(item.as_ref(), &modified, version, now))
            .map_err(rejection_based_on(data, item))?;
        let outcome = modification.outcome(item.is_none(), &modified);
        Ok(Evaluation::Write { modified, response, outcome })
    };

    let modified = match evaluate(&partition.read())? {
        Evaluation::Write { modified, .. } => modified,
        Evaluation::Replayed(response, version) => return Ok((response, version)),
    };

    let content_len = key.len() + modified.content_type.len() + modified.value.len() + NUMBER_HEADROOM_BYTES;
    store.ensure_can_ever_fit(content_len, modified.value.len())?;

    let mut data = store.lock_with_room(&partition, key, max_weight(content_len), now);
    let (modified, response, outcome) = match evaluate(&data)? {
        Evaluation::Write { modified, response, outcome } => (modified, response, outcome),
        Evaluation::Replayed(response, version) => return Ok((response, version)),
    };

    let value = NewValue { bytes: &modified.value, content_type: &modified.content_type, ttl: modified.ttl };
    let lookup = data.map.look_up(context.key, now);
    let version = writes::replace(store, &mut data, context, &lookup, value, now, outcome)?;

    Ok((response, version))
}

/// Removes and returns an entry if the condition holds.
pub(super) fn take_entry(
    store: &CacheStore,
    context: &CommandContext<'_>,
    condition: &Condition,
    encode: &Encode<'_>,
) -> Result<(Bytes, Version), RejectedRequest> {
    let CommandContext { grant, key, .. } = *context;
    let now = store.now();
    let partition = store.partition_for(grant)?;
    let mut data = partition.write();

    context.ensure_serving(&data, now)?;

    match context.recorded_outcome(&data)? {
        Some((version, DedupOutcome::Deleted { existed: false } | DedupOutcome::Nothing { .. })) => {
            return Ok((encode(&CacheResponse::Replaced { old: None, version })?, version));
        }
        Some((version, _)) => return Err(RejectedRequest::response_gone(version)),
        None => {}
    }

    let Some(item) = data.map.peek_key(key, now) else {
        add(store.counters.misses.local(), 1);

        // Like a delete, this cancels a load in flight even if there is no entry.
        data.permits.revoke(key);
        let version = context.finish_no_op(&mut data, now, None).unwrap_or(data.last_version());
        return Ok((encode(&CacheResponse::Replaced { old: None, version })?, version));
    };

    check_condition(&data, condition, Some(item.version))?;
    let version = data.next_version(grant.epoch());
    let response = encode(&CacheResponse::Replaced { old: Some(found_entry(&item, now)), version })
        .map_err(rejection_based_on(&data, Some(item)))?;

    data.map.remove(key, now);
    context.finish(&mut data, version, now, DedupOutcome::Deleted { existed: true }, &Effect::Delete { key });
    data.permits.revoke(key);
    store.feed.record_change("delete", context, version, b"");
    add(store.counters.hits.local(), 1);

    Ok((response, version))
}

/// A number that was stored as a JSON string stays one, because its readers expect that type.
fn encode_number(sum: Decimal, previous: Option<&Item<'_>>) -> Cow<'static, [u8]> {
    let is_string = previous.is_some_and(|item| item.value.trim_ascii().starts_with(b"\""));
    Cow::Owned(if is_string { format!("\"{sum}\"") } else { sum.to_string() }.into_bytes())
}

/// Parses digits, with or without the quotes of a JSON string.
fn parse_stored_number<N: std::str::FromStr>(value: &[u8]) -> Option<N> {
    let text = std::str::from_utf8(value).ok()?.trim_ascii();
    text.strip_circumfix('"', '"').unwrap_or(text).parse().ok()
}

/// Adds `by` to the entry's number, checking the range.
fn sum(item: Option<&Item<'_>>, by: Decimal, kind: NumberKind) -> Result<Decimal, ServiceError> {
    let current = item.map_or(Ok(Decimal::from(0)), |item| entry_number(item, kind))?;

    // An integer result must fit in an `i64`.
    let sum = current.checked_add(by).filter(|sum| !sum.is_integer() || sum.to_i64().is_some());
    sum.ok_or_else(|| {
        inapplicable(&format!(
            "the sum of {current} and {by} is out of range; integers must be from {} to {}, and \
             decimals can have at most 28 digits",
            i64::MIN,
            i64::MAX
        ))
    })
}

/// Parses the entry as a number, regardless of its content type.
fn entry_number(item: &Item<'_>, kind: NumberKind) -> Result<Decimal, ServiceError> {
    let parsed = parse_stored_number::<Decimal>(item.value).filter(|number| match number.is_integer() {
        true => number.to_i64().is_some(),
        false => kind == NumberKind::Decimal,
    });

    parsed.ok_or_else(|| {
        let text = std::str::from_utf8(item.value).ok().filter(|text| text.len() <= QUOTED_MAX_BYTES);
        let quoted = text.map_or(String::new(), |text| format!(" ({})", text.escape_debug()).replace("\\\"", "\""));
        let expected = match kind {
            NumberKind::Integer => format!("an integer from {} to {}", i64::MIN, i64::MAX),
            NumberKind::Decimal => expected_number(std::str::from_utf8(item.value).unwrap_or_default().trim_ascii()),
        };

        inapplicable(&format!(
            "incrementing or decrementing needs {expected}, but the entry is {} bytes of {}{quoted}",
            item.value.len(),
            content_type::as_str(item.content_type)
        ))
    })
}

/// Appends a JSON string (as the CLI stores text) to plain text (as `curl` does), or the reverse. The entry keeps its
/// format. Returns `None` for any other pair.
fn append_mixed_text(item: &Item<'_>, operand: &NewValue<'_>) -> Option<Vec<u8>> {
    let as_json_string = |content_type, value| {
        let text = serde_json::from_slice::<String>(value).ok()?;
        content_type::is_json_text(content_type, value).then_some(text)
    };

    if content_type::is_text(item.content_type) {
        return Some([item.value, as_json_string(operand.content_type, operand.bytes)?.as_bytes()].concat());
    }

    if !content_type::is_text(operand.content_type) {
        return None;
    }

    let suffix = std::str::from_utf8(operand.bytes).ok()?;
    serde_json::to_vec(&(as_json_string(item.content_type, item.value)? + suffix)).ok()
}

/// The entry's value with the operand appended, if their content types are compatible.
fn appended(item: &Item<'_>, operand: &NewValue<'_>) -> Result<Vec<u8>, ServiceError> {
    let is_json = [(item.content_type, item.value), (operand.content_type, operand.bytes)]
        .map(|(content_type, value)| content_type::is_json_text(content_type, value));
    if is_json != [true; 2] && !content_type::same_media_type(item.content_type, operand.content_type) {
        if let Some(text) = append_mixed_text(item, operand) {
            return Ok(text);
        }

        // `curl -d` labels any text as a form, so that type is compatible with every type of text.
        let types = [item.content_type, operand.content_type];
        let is_text = is_json == [false; 2] && types.into_iter().all(content_type::is_text);
        if is_text && types.into_iter().any(content_type::is_form) {
            return Ok([item.value, operand.bytes].concat());
        }

        let entry_type = content_type::as_str(item.content_type);
        let operand_type = content_type::as_str(operand.content_type);
        return Err(inapplicable(&format!("cannot append {operand_type} to an entry of type {entry_type}")));
    }

    if is_json != [true; 2] {
        return Ok([item.value, operand.bytes].concat());
    }

    concat_json(item.value, operand.bytes).ok_or_else(|| inapplicable("a JSON append needs two strings or two arrays"))
}

/// The rejection of a command that does not apply to the entry's current value.
fn inapplicable(detail: &str) -> ServiceError {
    ServiceError::not_executed(ErrorCode::BadRequest, detail)
}

/// The entry's value, if it is JSON.
fn entry_json<'i>(item: &Item<'i>) -> Result<&'i [u8], ServiceError> {
    if content_type::is_json_text(item.content_type, item.value) {
        return Ok(item.value);
    }

    let content_type = content_type::as_str(item.content_type);
    Err(inapplicable(&format!("cannot merge into an entry of type {content_type}; store it as application/json first")))
}
