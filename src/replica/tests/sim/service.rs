//! The simulated service: a map of small keys, in which each entry records the version that wrote it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::replica::{Apply, ReplicatedChange};
use crate::types::Version;
use crate::types::guard::{Guard, holds};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum SimOp {
    Set { key: u8, value: i64, padding: Vec<u8> },
    Delete { key: u8 },
    Add { key: u8, amount: i64 },
}

impl SimOp {
    pub(super) fn encode(&self) -> Bytes {
        postcard::to_vec(self).unwrap().into()
    }
}

pub(super) type Entries = BTreeMap<u8, (Version, i64)>;

#[derive(Debug, Clone, Default)]
pub(super) struct SimService {
    pub(super) entries: Entries,
}

impl SimService {
    pub(super) fn apply(&mut self, apply: &Apply) {
        match apply {
            Apply::Clear => self.entries.clear(),
            Apply::Changes(changes) => changes.iter().for_each(|change| self.change(change)),
            Apply::Chunk { body, .. } => {
                for (key, version, value) in postcard::from_bytes::<Vec<(u8, Version, i64)>>(body).unwrap() {
                    let newer = self.entries.get(&key).is_none_or(|(existing, _)| *existing < version);
                    if newer || !holds(Guard::NewestWins) {
                        self.entries.insert(key, (version, value));
                    }
                }
            }
        }
    }

    pub(super) fn change(&mut self, change: &ReplicatedChange) {
        let op: SimOp = postcard::from_bytes(&change.body).unwrap();
        let (SimOp::Set { key, .. } | SimOp::Delete { key } | SimOp::Add { key, .. }) = op;
        let existing = self.entries.get(&key).copied();

        if existing.is_some_and(|(version, _)| version >= change.version) && holds(Guard::NewestWins) {
            return;
        }

        match op {
            SimOp::Set { value, .. } => self.entries.insert(key, (change.version, value)),
            SimOp::Delete { .. } => self.entries.remove(&key),
            SimOp::Add { amount, .. } => {
                self.entries.insert(key, (change.version, existing.map_or(0, |(_, value)| value) + amount))
            }
        };
    }

    /// Returns up to `max_entries` current entries from key `from` as a snapshot chunk, and the next key.
    pub(super) fn chunk(&self, from: u8, max_entries: usize) -> (Bytes, Option<u8>) {
        let mut rest = self.entries.range(from..);
        let entries: Vec<_> =
            rest.by_ref().take(max_entries).map(|(key, (version, value))| (*key, *version, *value)).collect();
        (postcard::to_vec(&entries).unwrap().into(), rest.next().map(|(key, _)| *key))
    }
}
