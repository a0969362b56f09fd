//! Saves the ring's metadata next to the replicas, so that it can be restored if the store loses it while no node is
//! running.
//!
//! # Format 1
//!
//! `<ring>.<node>.ring`: `NRRG`, `1`; the little-endian XXH3-64 of the rest; the JSON of a [`RingFile`].

use std::io::{self, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::boot_clocks::WallClocks;
use super::files::{DataDir, at, if_present};
use crate::coord::{Meta, Revision};
use crate::node::base::NodeParts;
use crate::ring::{MetadataBackup, PreviousMembership};

const MAGIC: [u8; 5] = *b"NRRG\x01";

/// The state that one incarnation passes to the next, saved for the next process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::node) struct RingFile {
    pub(in crate::node) meta: Meta,
    /// The kind of service for which the ring is reserved.
    #[serde(default, rename = "kind", skip_serializing_if = "Option::is_none")]
    pub(in crate::node) exclusive_kind: Option<String>,
    /// Highest revision seen. A store of the same generation with a lower revision was rolled back.
    #[serde(rename = "reached")]
    pub(in crate::node) highest_revision: Revision,
    #[serde(rename = "former")]
    pub(in crate::node) previous_membership: Option<PreviousMembership>,
    #[serde(rename = "remembered")]
    pub(in crate::node) backup: MetadataBackup,
    /// Only in a stateful ring.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(in crate::node) written_at: Option<WallClocks>,
}

impl RingFile {
    pub(super) fn path(dir: &DataDir) -> PathBuf {
        dir.path("ring")
    }

    /// Reads the previous process's file, if it is intact and has the same partition count and key hash. Blocks.
    pub(in crate::node) fn read(dir: &DataDir, parts: &NodeParts) -> io::Result<Option<Self>> {
        let path = Self::path(dir);
        let Some(bytes) = if_present(std::fs::read(&path)).map_err(at(&path))? else { return Ok(None) };

        let file = Self::decode(&bytes);
        if file.is_none() {
            tracing::warn!(file = %path.display(), "ring metadata file ignored: it is corrupt or has a newer format");
        }

        Ok(file.filter(|file| (file.meta.partitions, file.meta.key_hash) == (parts.partitions, parts.key_hash)))
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (checksum, json) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let mut file: Self =
            (xxh3_64(json).to_le_bytes() == *checksum).then(|| serde_json::from_slice(json).ok())??;
        file.backup.mark_as_from_files();

        Some(file)
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let json = serde_json::to_vec(self)?;
        Ok([&MAGIC[..], &xxh3_64(&json).to_le_bytes(), &json].concat())
    }

    /// Replaces the file atomically. Blocks.
    pub(in crate::node) fn write(&self, dir: &DataDir) -> io::Result<()> {
        let path = Self::path(dir);
        let mut file = dir.temp_file()?;

        file.write_all(&self.encode()?).map_err(at(&path))?;
        file.as_file().sync_all().map_err(at(&path))?;
        dir.commit(file, &path)?;

        dir.sync()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Written by a node of a ring of two partitions.
    const FORMAT_1: &[u8] = include_bytes!("../../../tests/vectors/format-1.ring");

    #[test]
    fn format_1_round_trips_and_any_truncation_or_corruption_is_rejected() {
        assert_eq!(RingFile::decode(FORMAT_1).unwrap().encode().unwrap(), FORMAT_1);

        for offset in 0..FORMAT_1.len() {
            let mut corrupted = FORMAT_1.to_vec();
            corrupted[offset] ^= 1;
            assert!(RingFile::decode(&corrupted).or(RingFile::decode(&FORMAT_1[..offset])).is_none(), "{offset}");
        }
    }
}
