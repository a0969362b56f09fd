//! Records in `meta` that a ring is reserved for one kind of service.
//!
//! The kind follows the key hash, as in `"key_hash":"xxh3+state"`. Releases before 0.4 would ignore a new field and
//! join the ring, but they reject a key hash that they do not know.

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::types::KeyHash;

const SEPARATOR: char = '+';

#[derive(Deserialize)]
struct StoredKeyHash {
    key_hash: String,
}

/// The value of the field `key_hash`.
pub(crate) fn encode_key_hash(key_hash: KeyHash, kind: Option<&str>) -> String {
    match kind {
        Some(kind) => format!("{key_hash}{SEPARATOR}{kind}"),
        None => key_hash.to_string(),
    }
}

/// Reads the field `key_hash`, without the kind.
pub(super) fn deserialize_key_hash<'de, D: Deserializer<'de>>(deserializer: D) -> Result<KeyHash, D::Error> {
    let text = String::deserialize(deserializer)?;
    let name = text.split(SEPARATOR).next().unwrap_or_default();

    name.parse().map_err(D::Error::custom)
}

/// The kind of service for which an encoded `meta` reserves its ring, if any.
pub(crate) fn exclusive_kind_in(meta: &[u8]) -> Option<String> {
    let StoredKeyHash { key_hash } = serde_json::from_slice(meta).ok()?;
    let (_, kind) = key_hash.split_once(SEPARATOR)?;

    Some(kind.to_owned())
}
