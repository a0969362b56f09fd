//! Collects what is to go into the journal, in bounded memory and without waiting: what repeats is counted.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::{Value, json};

use crate::types::{ErrorCode, PartitionId};

/// Of one type, between two collections: clients decide how many there are.
const OF_A_TYPE_MAX: usize = 256;
/// Answers that tell a client how things are, not that something is wrong.
const NO_REFUSALS: [ErrorCode; 2] = [ErrorCode::PreconditionFailed, ErrorCode::Loading];

/// Entries on their way into the journal. The node collects them every second; beyond 256 of one type they are counted as missed.
///
/// A type is two words of small letters with a dot between them, such as `job.failed`; fields are a JSON object of up to 32 KiB. What
/// is not so is counted as missed, too.
#[derive(Debug, Default)]
pub struct Notes(Mutex<BTreeMap<&'static str, NotesOfType>>);

#[derive(Debug, Default)]
struct NotesOfType {
    single: Vec<Value>,
    counted: BTreeMap<String, (Value, u64)>,
    missed: u64,
}

impl NotesOfType {
    fn admits_another(&mut self) -> bool {
        let has_room = self.single.len() + self.counted.len() < OF_A_TYPE_MAX;
        self.missed += u64::from(!has_room);
        has_room
    }
}

impl Notes {
    fn all(&self) -> MutexGuard<'_, BTreeMap<&'static str, NotesOfType>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One entry.
    pub fn add(&self, kind: &'static str, fields: Value) {
        let mut all = self.all();
        let notes = all.entry(kind).or_default();
        if notes.admits_another() {
            notes.single.push(fields);
        }
    }

    /// All with the same `topic` within a second become one entry: the fields of the first, and a `count`.
    pub fn count(&self, kind: &'static str, topic: &str, fields: impl FnOnce() -> Value) {
        let mut all = self.all();
        let notes = all.entry(kind).or_default();
        if let Some((_, count)) = notes.counted.get_mut(topic) {
            *count += 1;
        } else if notes.admits_another() {
            notes.counted.insert(topic.to_owned(), (fields(), 1));
        }
    }

    /// A request ended with this error.
    pub(crate) fn refused(
        &self,
        (operation, partition): (&str, PartitionId),
        code: &str,
        reason: &dyn std::fmt::Display,
    ) {
        if NO_REFUSALS.iter().all(|usual| usual.as_str() != code) {
            self.count("request.refused", code, || {
                let (operation, reason) = (format!("{operation:.64}"), format!("{:.300}", reason.to_string()));
                json!({ "code": code, "operation": operation, "partition": partition, "reason": reason })
            });
        }
    }

    /// All there are, and how many found no room.
    pub(crate) fn take(&self) -> (Vec<(&'static str, Value)>, u64) {
        let all = std::mem::take(&mut *self.all());
        let missed = all.values().map(|notes| notes.missed).sum();
        let with_count = |(mut fields, count): (Value, u64)| {
            if let Some(fields) = fields.as_object_mut() {
                fields.insert("count".to_owned(), count.into());
            }
            fields
        };
        let entries = all.into_iter().flat_map(|(kind, notes)| {
            notes
                .single
                .into_iter()
                .chain(notes.counted.into_values().map(with_count))
                .map(move |fields| (kind, fields))
        });
        (entries.collect(), missed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_repeats_is_counted_and_a_flood_of_one_type_leaves_room_for_others() {
        let notes = Notes::default();
        for number in 0..1000 {
            notes.add("b.flood", json!({}));
            notes.count("a.repeats", "same", || json!({ "first": number }));
        }
        let (entries, missed) = notes.take();
        assert_eq!(entries[0], ("a.repeats", json!({ "first": 0, "count": 1000 })));
        assert_eq!((entries.len(), missed), (257, 744));
        assert_eq!(notes.take(), (Vec::new(), 0));
    }
}
