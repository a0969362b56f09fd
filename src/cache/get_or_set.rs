//! Atomic get-or-set.
//!
//! A first lookup runs before any eviction, so a hit never evicts other entries. The second lookup, under the write
//! lock, is authoritative.

use super::item::{Item, heaviest};
use super::once::Outcome;
use super::partition::Held;
use super::refused::Refused;
use super::stats::add;
use super::store::{NewValue, Store, not_held};
use super::write::Write;
use crate::service::{ServiceError, UNKNOWN};
use crate::types::{Time, Version};

impl Store {
    /// Reads the live entry, or stores `value` if there is none. Returns the result of `answer` for a found entry or
    /// `None` if the value was stored, and the version that the result depends on.
    pub(super) fn get_or_set<T>(
        &self,
        write: &Write<'_>,
        value: NewValue<'_>,
        answer: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
    ) -> Result<(Option<T>, Version), Refused> {
        let Write { grant, key, .. } = *write;
        let content_len = key.len() + value.content_type.len() + value.bytes.len();
        self.ensure_can_ever_fit(content_len, value.bytes.len())?;
        let now = self.clock().now();
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let first_look = got(&partition.read(), write, now, &answer)?;
        match first_look {
            Some(got) if !write.is_remembered_anyway() => return Ok(self.counted(got)),
            Some(_) => {}
            None => self.prepare_room(&partition, heaviest(content_len), now),
        }
        let mut held = partition.write();
        if let Some((found, version)) = got(&held, write, now, &answer)? {
            let remembered = found.as_ref().and_then(|_| write.changed_nothing(&mut held, now, Some(version)));
            return Ok(self.counted((found, remembered.unwrap_or(version))));
        }
        add(self.counters.misses.local(), 1);
        Ok((None, self.replace(&mut held, write, value, now, Outcome::Stored { created: true })?))
    }

    /// Counts a hit if an entry was found.
    fn counted<T>(&self, got: (Option<T>, Version)) -> (Option<T>, Version) {
        add(self.counters.hits.local(), u64::from(got.0.is_some()));
        got
    }
}

/// Returns the result of `get_or_set` if nothing needs storing, because the request was already executed or the entry
/// exists.
fn got<T>(
    held: &Held,
    write: &Write<'_>,
    now: Time,
    answer: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
) -> Result<Option<(Option<T>, Version)>, Refused> {
    write.ensure_serving(held, now)?;
    let before = write.executed_before(held)?;
    if let Some((version, Outcome::Stored { .. })) = before {
        return Ok(Some((None, version)));
    }
    match (held.map.get(write.key, now), before) {
        (Some(item), before) => {
            let version = before.map_or(item.version, |(version, _)| version.max(item.version));
            let answer = answer(&item, now).map_err(Refused::by(version))?;
            Ok(Some((Some(answer), version)))
        }
        (None, None) => Ok(None),
        // Storing now would undo whatever removed the entry after the first attempt.
        (None, Some(_)) => {
            let message = "outcome unknown: an earlier attempt found an existing entry, which has since been \
                           removed; nothing was stored, so send a new request";
            Err(ServiceError::new(UNKNOWN, message).into())
        }
    }
}
