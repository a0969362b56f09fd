//! Read-modify-write commands under a partition's lock: increment, append, merge, replace and take.
//!
//! A first evaluation runs before any eviction, so a rejected request never evicts other entries. The second, under the
//! write lock, is authoritative. Replicas receive the result as an ordinary write.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;

use super::change::Effect;
use super::command::Answer;
use super::condition::Condition;
use super::content_type;
use super::execute::{Encode, found};
use super::item::{Item, heaviest};
use super::lifetime::SLIDING;
use super::limits::{Limits, bad_request};
use super::merge::{joined, merged};
use super::number::expected_number;
use super::once::Outcome;
use super::partition::Held;
use super::permits::Loaded;
use super::refused::Refused;
use super::stats::add;
use super::store::{NewValue, Store, judge, judge_or_permit, not_held};
use super::tags::{type_of, without_tag};
use super::write::Write;
use crate::service::ServiceError;
use crate::types::{Decimal, ErrorCode, Time, Version};

/// Headroom for a number that grows between the two evaluations.
const DIGITS_BYTES: usize = 32;

/// An operation that computes a new entry from the current one.
pub(super) enum Modification<'a> {
    /// Adds to an integer. A missing entry counts as 0.
    Increment { by: i64, ttl: Option<Duration> },
    /// Adds to a decimal number. A missing entry counts as 0.
    Add { by: Decimal, ttl: Option<Duration>, new_ttl: Option<Duration> },
    /// Appends to text, an array, or bytes of the same content type.
    Append(NewValue<'a>),
    /// Applies this JSON merge patch.
    Merge(NewValue<'a>),
    /// Replaces the entry and returns the previous one.
    Replace(NewValue<'a>),
}

/// The entry that results from a modification.
struct Next<'a> {
    value: Cow<'a, [u8]>,
    content_type: Cow<'a, [u8]>,
    ttl: Option<Duration>,
}

impl<'a> Modification<'a> {
    fn next(&self, write: &Write<'_>, item: Option<&Item<'_>>, now: Time) -> Result<Next<'a>, ServiceError> {
        let remaining = |ttl: Option<Duration>| match item {
            Some(item) => ttl.or_else(|| item.remaining(now)),
            None => write.ttl_or_default(ttl),
        };
        let as_it_is = || Cow::Owned(item.map_or(Vec::new(), |item| item.content_type.to_vec()));
        let mut next = match *self {
            Self::Increment { by, ttl } => {
                let sum = sum(item, Decimal::from(by), true)?;
                Next { value: digits(sum), content_type: as_it_is(), ttl: remaining(ttl) }
            }
            Self::Add { by, ttl, new_ttl } => {
                let ttl = remaining(if item.is_none() { ttl.or(new_ttl) } else { ttl });
                Next { value: digits(sum(item, by, false)?), content_type: as_it_is(), ttl }
            }
            Self::Append(new) => {
                let value = match item {
                    Some(item) => Cow::Owned(appended(item, &new)?),
                    None => Cow::Borrowed(new.bytes),
                };
                let content_type = if item.is_some() { as_it_is() } else { Cow::Borrowed(new.content_type) };
                Next { value, content_type, ttl: remaining(new.ttl) }
            }
            Self::Merge(patch) => {
                let target = item.map(json_of).transpose()?;
                // JSON that was stored with another content type becomes JSON. An existing entry keeps its tags.
                let tagged = item.map_or(patch.content_type, |item| item.content_type);
                let content_type = item
                    .filter(|item| content_type::is_json(item.content_type))
                    .map_or_else(|| tagged[type_of(tagged).len()..].to_vec(), |item| item.content_type.to_vec());
                let value = merged(target, patch.bytes)?.into();
                Next { value, content_type: content_type.into(), ttl: remaining(patch.ttl) }
            }
            Self::Replace(new) => {
                let ttl = write.ttl_or_default(new.ttl);
                Next { value: Cow::Borrowed(new.bytes), content_type: Cow::Borrowed(new.content_type), ttl }
            }
        };
        if let Some(fixed) = self.ttl().and_then(|_| without_tag(&next.content_type, SLIDING)) {
            next.content_type = fixed.into();
        }
        Ok(next)
    }

    /// The explicit TTL of the operation, if any.
    fn ttl(&self) -> Option<Duration> {
        match *self {
            Self::Increment { ttl, .. } | Self::Add { ttl, .. } => ttl,
            Self::Append(new) | Self::Merge(new) | Self::Replace(new) => new.ttl,
        }
    }

    fn answer<'n>(&self, before: Option<&Item<'n>>, next: &Next<'_>, version: Version, now: Time) -> Answer<'n> {
        match self {
            Self::Increment { .. } => Answer::Incremented { value: number(&next.value).unwrap_or_default(), version },
            Self::Add { .. } => {
                let value = number(&next.value).unwrap_or(Decimal::from(0));
                Answer::Sum { value, version }
            }
            Self::Append(_) | Self::Merge(_) => Answer::Stored { version, created: before.is_none() },
            Self::Replace(_) => Answer::Replaced { old: before.map(|item| found(item, now)), version },
        }
    }

    /// The stored content type of the operand.
    fn content_type(&self) -> &'a [u8] {
        match self {
            Self::Append(new) | Self::Merge(new) | Self::Replace(new) => new.content_type,
            Self::Increment { .. } | Self::Add { .. } => b"",
        }
    }

    fn outcome(&self, created: bool, next: &Next<'_>) -> Outcome {
        match self {
            Self::Increment { .. } | Self::Add { .. } => {
                number::<i64>(&next.value).map_or(Outcome::Stored { created }, Outcome::Incremented)
            }
            _ => Outcome::Stored { created },
        }
    }

    /// Reconstructs the response for a retry. Dedup records hold no values, so this fails if the response can no longer
    /// be derived.
    fn repeated(
        &self,
        held: &Held,
        write: &Write<'_>,
        now: Time,
    ) -> Result<Option<(Answer<'static>, Version)>, ServiceError> {
        let Some((version, outcome)) = write.executed_before(held)? else { return Ok(None) };
        let answer = match (self, outcome) {
            (Self::Increment { .. }, Outcome::Incremented(value)) => Answer::Incremented { value, version },
            (Self::Add { .. }, Outcome::Incremented(value)) => Answer::Sum { value: Decimal::from(value), version },
            (Self::Append(_) | Self::Merge(_), Outcome::Stored { created }) => Answer::Stored { version, created },
            (Self::Replace(_), Outcome::Stored { created: true }) => Answer::Replaced { old: None, version },
            (Self::Add { .. }, _) => {
                let item = held.map.look(write.key, now).filter(|item| item.version == version);
                let value = item.and_then(|item| number(item.value)).ok_or_else(not_kept)?;
                Answer::Sum { value, version }
            }
            _ => return Err(not_kept()),
        };
        Ok(Some((answer, version)))
    }
}

/// The error for a retry whose original response is no longer available.
fn not_kept() -> ServiceError {
    ServiceError::new(
        ErrorCode::AnswerGone,
        "already executed: an earlier attempt succeeded, but its response is no longer available",
    )
}

impl Store {
    /// Applies a modification to an entry if the condition holds.
    pub(super) fn modify(
        &self,
        write: &Write<'_>,
        (what, condition): (&Modification<'_>, &Condition),
        (limits, encode): (&Limits, &Encode<'_>),
    ) -> Result<(Bytes, Version), Refused> {
        let Write { grant, key, .. } = *write;
        let now = self.clock().now();
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let loaded = Loaded { key, content_type: what.content_type(), now };
        let look = |held: &Held| {
            write.ensure_serving(held, now)?;
            if let Some((answer, version)) = what.repeated(held, write, now)? {
                return Ok::<_, Refused>(Err((encode(&answer)?, version)));
            }
            let item = held.map.look(key, now);
            judge_or_permit(held, loaded, condition, item.map(|item| item.version))?;
            let next = what.next(write, item.as_ref(), now).map_err(judged(held, item))?;
            limits.check_value(&next.value).map_err(judged(held, item))?;
            let version = held.next_version(grant.epoch());
            // Encode before changing anything, so that an encoding failure leaves the entry untouched.
            let answer = encode(&what.answer(item.as_ref(), &next, version, now)).map_err(judged(held, item))?;
            let outcome = what.outcome(item.is_none(), &next);
            Ok(Ok((next, answer, outcome)))
        };
        let next = match look(&partition.read())? {
            Ok((next, ..)) => next,
            Err(repeated) => return Ok(repeated),
        };
        let content_len = key.len() + next.content_type.len() + next.value.len() + DIGITS_BYTES;
        self.ensure_can_ever_fit(content_len, next.value.len())?;
        self.prepare_room(&partition, heaviest(content_len), now);
        let mut held = partition.write();
        let (next, answer, outcome) = match look(&held)? {
            Ok(looked) => looked,
            Err(repeated) => return Ok(repeated),
        };
        let value = NewValue { bytes: &next.value, content_type: &next.content_type, ttl: next.ttl };
        let version = self.replace(&mut held, write, value, now, outcome)?;
        Ok((answer, version))
    }

    /// Removes and returns an entry if the condition holds.
    pub(super) fn take_out(
        &self,
        write: &Write<'_>,
        condition: &Condition,
        encode: &Encode<'_>,
    ) -> Result<(Bytes, Version), Refused> {
        let (Write { grant, key, .. }, now) = (*write, self.clock().now());
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let mut held = partition.write();
        write.ensure_serving(&held, now)?;
        match write.executed_before(&held)? {
            Some((version, Outcome::Deleted { existed: false } | Outcome::Nothing { .. })) => {
                return Ok((encode(&Answer::Replaced { old: None, version })?, version));
            }
            Some(_) => return Err(not_kept().into()),
            None => {}
        }
        let Some(item) = held.map.look(key, now) else {
            add(self.counters.misses.local(), 1);
            held.permits.end(key);
            let version = write.changed_nothing(&mut held, now, None).unwrap_or(held.last_version());
            return Ok((encode(&Answer::Replaced { old: None, version })?, version));
        };
        judge(&held, condition, Some(item.version))?;
        let version = held.next_version(grant.epoch());
        let answer =
            encode(&Answer::Replaced { old: Some(found(&item, now)), version }).map_err(judged(&held, Some(item)))?;
        held.map.remove(key, now);
        write.done(&mut held, version, now, Outcome::Deleted { existed: true }, &Effect::Delete { key });
        held.permits.end(key);
        self.feed.tell("delete", write, version, b"");
        add(self.counters.hits.local(), 1);
        Ok((answer, version))
    }
}

/// Marks an error as based on the entry's version, or on the partition's last version if there is no entry.
pub(super) fn judged(held: &Held, item: Option<Item<'_>>) -> impl FnOnce(ServiceError) -> Refused + use<> {
    Refused::by(item.map_or(held.last_version(), |item| item.version))
}

fn digits(sum: Decimal) -> Cow<'static, [u8]> {
    Cow::Owned(sum.to_string().into_bytes())
}

fn number<N: std::str::FromStr>(value: &[u8]) -> Option<N> {
    std::str::from_utf8(value).ok()?.trim_ascii().parse().ok()
}

/// Adds `by` to the entry's number, checking the range.
fn sum(item: Option<&Item<'_>>, by: Decimal, integers_only: bool) -> Result<Decimal, ServiceError> {
    let before = item.map_or(Ok(Decimal::from(0)), |item| number_of(item, integers_only))?;
    // An integer result must fit in an `i64`.
    let sum = before.checked_add(by).filter(|sum| !sum.is_integer() || sum.to_i64().is_some());
    sum.ok_or_else(|| {
        bad_request(format!(
            "not executed: the sum of {before} and {by} is out of range; integers must be from {} to {}, and \
             decimals can have at most 28 digits",
            i64::MIN,
            i64::MAX
        ))
    })
}

/// Parses the entry as a number, regardless of its content type.
fn number_of(item: &Item<'_>, integers_only: bool) -> Result<Decimal, ServiceError> {
    let known = number::<Decimal>(item.value).filter(|number| match number.is_integer() {
        true => number.to_i64().is_some(),
        false => !integers_only,
    });
    known.ok_or_else(|| {
        let text = std::str::from_utf8(item.value).ok().filter(|text| text.len() <= 40);
        let shown = text.map_or(String::new(), |text| format!(" ({})", text.escape_debug()).replace("\\\"", "\""));
        let expected = match integers_only {
            true => format!("an integer from {} to {}", i64::MIN, i64::MAX),
            false => expected_number(std::str::from_utf8(item.value).unwrap_or_default().trim_ascii()),
        };
        bad_request(format!(
            "not executed: incrementing or decrementing needs {expected}, but the entry is {} bytes of {}{shown}",
            item.value.len(),
            content_type::as_str(item.content_type)
        ))
    })
}

/// Appends between plain text (as `curl` stores it) and a JSON string (as the CLI does). The entry keeps its format.
fn texts_joined(item: &Item<'_>, new: &NewValue<'_>) -> Option<Vec<u8>> {
    let string = |content_type, value| {
        serde_json::from_slice::<String>(value).ok().filter(|_| content_type::is_json_text(content_type, value))
    };
    if content_type::is_text(item.content_type) {
        return Some([item.value, string(new.content_type, new.bytes)?.as_bytes()].concat());
    }
    let more = std::str::from_utf8(new.bytes).ok().filter(|_| content_type::is_text(new.content_type))?;
    serde_json::to_vec(&(string(item.content_type, item.value)? + more)).ok()
}

fn appended(item: &Item<'_>, new: &NewValue<'_>) -> Result<Vec<u8>, ServiceError> {
    let is_json = [(item.content_type, item.value), (new.content_type, new.bytes)]
        .map(|(content_type, value)| content_type::is_json_text(content_type, value));
    if is_json != [true; 2] && !content_type::is_alike(item.content_type, new.content_type) {
        if let Some(text) = texts_joined(item, new) {
            return Ok(text);
        }
        let (before, brought) = (content_type::as_str(item.content_type), content_type::as_str(new.content_type));
        return Err(bad_request(format!("not executed: cannot append {brought} to an entry of type {before}")));
    }
    if is_json != [true; 2] {
        return Ok([item.value, new.bytes].concat());
    }
    joined(item.value, new.bytes)
        .ok_or_else(|| bad_request("not executed: a JSON append needs two strings or two arrays"))
}

/// The entry's value, if it is JSON.
fn json_of<'i>(item: &Item<'i>) -> Result<&'i [u8], ServiceError> {
    if content_type::is_json_text(item.content_type, item.value) {
        return Ok(item.value);
    }
    let content_type = content_type::as_str(item.content_type);
    Err(bad_request(format!(
        "not executed: cannot merge into an entry of type {content_type}; store it as application/json first"
    )))
}
