//! The names and states of the fallback files. See `fallback`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::files::{DataDir, paths_in};
use crate::types::{PartitionId, Version};

const EXTENSION: &str = "prev";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fallback {
    /// The file is to be written.
    Wanted,
    /// The file holds the replica, which is at this version and has not been erased yet.
    Current(Version),
    /// The replica has been erased since.
    Needed,
    /// The file is to be removed.
    Obsolete,
}

pub(super) type Fallbacks = BTreeMap<PartitionId, Fallback>;

pub(super) fn path(dir: &DataDir, partition: PartitionId) -> PathBuf {
    dir.path(&format!("{partition}.{EXTENSION}"))
}

/// The fallbacks that the previous process has left. Blocks.
pub(super) fn list(dir: &DataDir) -> io::Result<Fallbacks> {
    let partition_of = |path: &Path| {
        let name = path.file_name()?.to_str()?.strip_prefix(&dir.prefix)?.strip_suffix(EXTENSION)?;
        name.strip_prefix('.')?.strip_suffix('.')?.parse().ok().map(PartitionId::new)
    };

    Ok(paths_in(&dir.folder)?.iter().filter_map(|path| Some((partition_of(path)?, Fallback::Needed))).collect())
}

/// Blocks.
pub(super) fn remove(dir: &DataDir, partition: PartitionId) -> io::Result<()> {
    dir.remove_file(&path(dir, partition))
}
