//! Finds *orphans*: the files that an earlier ring of the same name has left in the data directory under another node
//! name. A node loads only the files of its own name, so the ring would otherwise look healthy without their data.
//!
//! Nodes may share a directory. Files are therefore no orphans while a process has locked them, or if they have the
//! current ring's ID. That ID survives the loss of the store, because the nodes restore it from their files. Start at
//! `find_orphans`. Nothing here changes a file.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::files::{DataDir, DataFile, data_files_in, if_present, lock_path};
use super::replay::last_header;
use super::ring_file::RingFile;
use crate::node::base::NodeParts;
use crate::types::{NodeName, RingName, SharedSort};

/// The orphans in one directory.
#[derive(Debug)]
pub(in crate::node) struct Orphans {
    folder: PathBuf,
    ring: RingName,
    /// The name with the most data. Each restart under a new name leaves further files, which are often nearly empty.
    largest: NodeName,
    others: Vec<NodeName>,
}

impl fmt::Display for Orphans {
    /// The names come first, because an alert's text is cut short.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { folder, ring, largest, others } = self;
        let files = folder.join(format!("{ring}.{largest}.*"));
        write!(formatter, "--node {largest} would load the unused files of an earlier ring: {}", files.display())?;

        if !others.is_empty() {
            let names = Vec::from_iter(others.iter().map(NodeName::to_string));
            write!(formatter, "; there are also such files of {}", names.join(", "))?;
        }

        Ok(())
    }
}

/// Searches the directory of a node whose ring has the ID `ring_id`. Blocks.
pub(in crate::node) fn find_orphans(dir: &DataDir, ring: &RingName, ring_id: Uuid) -> io::Result<Option<Orphans>> {
    let files = if_present(data_files_in(&dir.folder))?.unwrap_or_default();

    let is_orphan = |node: &NodeName| {
        let prefix = format!("{ring}.{node}");
        let is_of_other_ring = || ring_id_of(&dir.folder, &files, &prefix).is_some_and(|id| id != ring_id);

        prefix != dir.prefix && is_of_other_ring() && !is_locked(&dir.folder, &prefix)
    };

    let mut sizes = Vec::from_iter(bytes_by_node(&files, ring).into_iter().filter(|(node, _)| is_orphan(node)));
    sizes.shared_sort_by_key(|(_, bytes)| Reverse(*bytes));

    let mut nodes = sizes.into_iter().map(|(node, _)| node);
    let Some(largest) = nodes.next() else { return Ok(None) };

    Ok(Some(Orphans { folder: dir.folder.clone(), ring: ring.clone(), largest, others: nodes.collect() }))
}

/// The node that has the most data of this ring in this node's directory, other than this node. It may be running.
pub(in crate::node) async fn other_node_with_files(parts: &NodeParts) -> Option<NodeName> {
    let folder = parts.returning.keep.clone()?;
    let files = parts.process.run_blocking(move || data_files_in(&folder)).await.ok()?.ok()?;
    let others = bytes_by_node(&files, &parts.ring).into_iter().filter(|(node, _)| *node != parts.node);

    others.max_by_key(|(_, bytes)| *bytes).map(|(node, _)| node)
}

/// The size of each node's files, for the rings of this name.
fn bytes_by_node(files: &[DataFile], ring: &RingName) -> BTreeMap<NodeName, u64> {
    let ring_prefix = format!("{ring}.");
    let mut sizes = BTreeMap::new();

    for file in files {
        let Some(Ok(node)) = file.prefix.strip_prefix(&ring_prefix).map(NodeName::new) else { continue };
        *sizes.entry(node).or_default() += file.path.metadata().map_or(0, |metadata| metadata.len());
    }

    sizes
}

/// The ID of the ring that wrote a node's files, if they can be read. A node that is killed early has only a log.
fn ring_id_of(folder: &Path, files: &[DataFile], prefix: &str) -> Option<Uuid> {
    let bytes = std::fs::read(folder.join(format!("{prefix}.ring"))).ok();
    let ring_file = bytes.and_then(|bytes| RingFile::decode(&bytes));

    ring_file.map(|file| file.meta.nonce).or_else(|| last_header(files, prefix).map(|header| header.ring))
}

/// Takes the lock for a moment if it is free. A node that starts just then tries again.
fn is_locked(folder: &Path, prefix: &str) -> bool {
    let lock_file = File::open(lock_path(folder, prefix));

    lock_file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}
