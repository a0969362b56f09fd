//! Atomic get-or-set.
//!
//! A first lookup runs before any eviction, so a hit never evicts other entries. The second lookup, under the write
//! lock, is authoritative.

use super::item::{Item, max_weight};
use super::once::DedupOutcome;
use super::partition::PartitionData;
use super::refused::RejectedRequest;
use super::stats::add;
use super::store::{CacheStore, NewValue, not_held};
use super::write::Write;
use crate::service::{ServiceError, UNKNOWN};
use crate::types::{Time, Version};

impl CacheStore {
    /// Reads the live entry, or stores `value` if there is none. Returns the result of `respond` for a found entry or
    /// `None` if the value was stored, and the version that the result depends on.
    pub(super) fn get_or_set<T>(
        &self,
        write: &Write<'_>,
        value: NewValue<'_>,
        respond: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
    ) -> Result<(Option<T>, Version), RejectedRequest> {
        let Write { grant, key, .. } = *write;
        let content_len = key.len() + value.content_type.len() + value.bytes.len();
        self.ensure_can_ever_fit(content_len, value.bytes.len())?;
        let now = self.clock().now();
        let partition = self.partition(grant.partition).ok_or_else(|| not_held(grant))?;
        let first_look = existing_result(&partition.read(), write, now, &respond)?;
        match first_look {
            Some(got) if !write.records_no_op() => return Ok(self.count_hit(got)),
            Some(_) => {}
            None => self.prepare_room(&partition, max_weight(content_len), now),
        }
        let mut held = partition.write();
        if let Some((found, version)) = existing_result(&held, write, now, &respond)? {
            let remembered = found.as_ref().and_then(|_| write.changed_nothing(&mut held, now, Some(version)));
            return Ok(self.count_hit((found, remembered.unwrap_or(version))));
        }
        add(self.counters.misses.local(), 1);
        Ok((None, self.replace(&mut held, write, value, now, DedupOutcome::Stored { created: true })?))
    }

    /// Counts a hit if an entry was found.
    fn count_hit<T>(&self, got: (Option<T>, Version)) -> (Option<T>, Version) {
        add(self.counters.hits.local(), u64::from(got.0.is_some()));
        got
    }
}

/// Returns the result of `get_or_set` if nothing needs storing, because the request was already executed or the entry
/// exists.
fn existing_result<T>(
    held: &PartitionData,
    write: &Write<'_>,
    now: Time,
    respond: impl Fn(&Item<'_>, Time) -> Result<T, ServiceError>,
) -> Result<Option<(Option<T>, Version)>, RejectedRequest> {
    write.ensure_serving(held, now)?;
    let before = write.executed_before(held)?;
    if let Some((version, DedupOutcome::Stored { .. })) = before {
        return Ok(Some((None, version)));
    }
    match (held.map.get(write.key, now), before) {
        (Some(item), before) => {
            let version = before.map_or(item.version, |(version, _)| version.max(item.version));
            let respond = respond(&item, now).map_err(RejectedRequest::by(version))?;
            Ok(Some((Some(respond), version)))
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
