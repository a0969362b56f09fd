//! Buffers journal entries in bounded memory, without waiting. Repeated entries are counted.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};

use crate::types::{ErrorCode, PartitionId, split_operation};

/// Maximum entries per type between two collections. A bound is needed because clients can trigger entries.
const ENTRIES_PER_TYPE_MAX: usize = 256;
/// Error codes that report a normal state to the client, and are not journalled as rejections.
const EXPECTED_CODES: [ErrorCode; 2] = [ErrorCode::PreconditionFailed, ErrorCode::Loading];

/// A buffer of journal entries, which the node collects every second. Entries beyond 256 of one type are counted as
/// missed.
///
/// A type is two lowercase words joined by a dot, such as `job.failed`. The fields are a JSON object of up to 32 KiB.
/// Invalid entries are also counted as missed.
///
/// # Examples
/// ```
/// use nats_ring::service::JournalBuffer;
/// use serde_json::json;
///
/// /// `journal` is the buffer that the service received in `Service::note_in`.
/// fn report_failure(journal: &JournalBuffer, queue: &str, job: u64) {
///     journal.count("job.failed", queue, || json!({ "queue": queue, "first_job": job }));
/// }
/// ```
#[derive(Debug, Default)]
pub struct JournalBuffer(Mutex<BTreeMap<&'static str, EntriesOfType>>);

#[derive(Debug, Default)]
struct EntriesOfType {
    /// The fields of each entry from `add`.
    single: Vec<Value>,
    /// By topic: the fields of the first call to `count`, and the number of calls.
    counted: BTreeMap<String, (Value, u64)>,
    missed: u64,
}

impl EntriesOfType {
    /// Whether one more entry fits. If not, counts it as missed.
    fn try_admit(&mut self) -> bool {
        let has_room = self.single.len() + self.counted.len() < ENTRIES_PER_TYPE_MAX;
        self.missed += u64::from(!has_room);
        has_room
    }
}

impl JournalBuffer {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<&'static str, EntriesOfType>> {
        self.0.lock()
    }

    /// Adds one entry.
    pub fn add(&self, kind: &'static str, fields: Value) {
        let mut by_type = self.lock();
        let entries = by_type.entry(kind).or_default();
        if entries.try_admit() {
            entries.single.push(fields);
        }
    }

    /// Adds a counted entry. Calls with the same `topic` within a second produce one entry, with the fields of the
    /// first call and a `count`.
    pub fn count(&self, kind: &'static str, topic: &str, fields: impl FnOnce() -> Value) {
        let mut by_type = self.lock();
        let entries = by_type.entry(kind).or_default();
        if let Some((_, count)) = entries.counted.get_mut(topic) {
            *count += 1;
        } else if entries.try_admit() {
            entries.counted.insert(topic.to_owned(), (fields(), 1));
        }
    }

    /// Records that a request failed with this error.
    pub(crate) fn record_rejection(
        &self,
        operation: &str,
        partition: PartitionId,
        code: &str,
        reason: &dyn std::fmt::Display,
    ) {
        if EXPECTED_CODES.iter().all(|expected| expected.as_str() != code) {
            self.count("request.refused", code, || {
                // The parameter can hold a caller's credentials.
                let (operation, _parameter) = split_operation(operation);

                // Truncate both, because the client controls their length.
                let operation = format!("{operation:.64}");
                let reason = format!("{:.300}", reason.to_string());
                json!({ "code": code, "operation": operation, "partition": partition, "reason": reason })
            });
        }
    }

    /// Removes and returns all entries, with the number that did not fit.
    pub(crate) fn take(&self) -> (Vec<(&'static str, Value)>, u64) {
        let by_type = std::mem::take(&mut *self.lock());
        let missed = by_type.values().map(|entries| entries.missed).sum();
        let with_count = |(mut fields, count): (Value, u64)| {
            if let Some(fields) = fields.as_object_mut() {
                fields.insert("count".to_owned(), count.into());
            }

            fields
        };

        let entries = by_type.into_iter().flat_map(|(kind, entries)| {
            entries
                .single
                .into_iter()
                .chain(entries.counted.into_values().map(with_count))
                .map(move |fields| (kind, fields))
        });

        (entries.collect(), missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_counted_and_a_flood_of_one_type_leaves_room_for_others() {
        let buffer = JournalBuffer::default();
        for number in 0..1000 {
            buffer.add("b.flood", json!({}));
            buffer.count("a.repeats", "same", || json!({ "first": number }));
        }

        let (entries, missed) = buffer.take();
        assert_eq!(entries[0], ("a.repeats", json!({ "first": 0, "count": 1000 })));
        assert_eq!((entries.len(), missed), (257, 744));
        assert_eq!(buffer.take(), (Vec::new(), 0));
    }
}
