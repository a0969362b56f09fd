//! Records the files that this process has written or loaded, to tell them from those that another process has put in
//! their place. Start at `Inventory::provenance`. All functions block.

use std::collections::BTreeMap;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

/// Every format has a checksum or a time within this many bytes of its start or its end.
const EDGE_BYTES: u64 = 128;
const CHECKSUM_BYTES: u64 = 8;
const READ_BYTES: usize = 64 * 1024;

/// The origin of the file at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Provenance {
    Own,
    Foreign,
    /// There is no such file.
    Absent,
}

/// Reading, linking or renaming a file changes none of this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fingerprint {
    bytes: u64,
    modified: SystemTime,
    /// A hash of the first and the last bytes.
    edges: u64,
}

/// A snapshot of a file system keeps the inode numbers, so those alone do not identify a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

impl FileId {
    fn of(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

#[derive(Debug)]
struct KnownFile {
    id: FileId,
    /// `None` for a log that is still being written.
    fingerprint: Option<Fingerprint>,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Inventory(BTreeMap<PathBuf, KnownFile>);

impl Inventory {
    /// Records a complete file, which must be open for reading.
    pub(super) fn add(&mut self, path: &Path, file: &File) -> io::Result<()> {
        let metadata = file.metadata()?;
        let bytes = metadata.len();
        let fingerprint = Fingerprint { bytes, modified: metadata.modified()?, edges: hash_edges(file, bytes)? };

        self.0.insert(path.to_owned(), KnownFile { id: FileId::of(&metadata), fingerprint: Some(fingerprint) });
        Ok(())
    }

    /// Records a file that is still being written, and whose content its writer checks.
    pub(super) fn add_growing(&mut self, path: &Path, file: &File) -> io::Result<()> {
        self.0.insert(path.to_owned(), KnownFile { id: FileId::of(&file.metadata()?), fingerprint: None });
        Ok(())
    }

    /// Records the growing files as complete, because their writer has given them up.
    pub(super) fn seal_growing(&mut self) -> io::Result<()> {
        let growing = self.0.iter().filter(|(_, entry)| entry.fingerprint.is_none());

        for path in Vec::from_iter(growing.map(|(path, _)| path.clone())) {
            if self.provenance(&path)? == Provenance::Own {
                self.add(&path, &File::open(&path)?)?;
            }
        }

        Ok(())
    }

    pub(super) fn forget(&mut self, path: &Path) {
        self.0.remove(path);
    }

    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.keys()
    }

    /// Reads the file only if its modification time has changed, which `touch` and some network file systems do.
    pub(super) fn provenance(&mut self, path: &Path) -> io::Result<Provenance> {
        let metadata = match std::fs::metadata(path) {
            Ok(metadata) if metadata.is_file() => metadata,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => return Ok(Provenance::Absent),
        };

        let is_own = match self.0.get_mut(path) {
            Some(KnownFile { id, .. }) if *id != FileId::of(&metadata) => false,
            Some(KnownFile { fingerprint: Some(fingerprint), .. }) => fingerprint.follow(path, &metadata)?,
            Some(KnownFile { fingerprint: None, .. }) => true,
            None => false,
        };

        if !is_own {
            return Ok(Provenance::Foreign);
        }

        Ok(Provenance::Own)
    }
}

impl Fingerprint {
    /// Returns whether the file still has this content, and if so accepts its modification time.
    fn follow(&mut self, path: &Path, metadata: &Metadata) -> io::Result<bool> {
        let modified = metadata.modified()?;
        if metadata.len() != self.bytes {
            return Ok(false);
        }

        if modified == self.modified {
            return Ok(true);
        }

        let file = File::open(path)?;
        if hash_edges(&file, self.bytes)? != self.edges {
            return Ok(false);
        }

        let is_snapshot = path.extension().is_some_and(|extension| extension == "base" || extension == "prev");
        if is_snapshot && !ends_with_checksum(&file, self.bytes)? {
            return Ok(false);
        }

        self.modified = modified;
        Ok(true)
    }
}

fn hash_edges(file: &File, file_bytes: u64) -> io::Result<u64> {
    let edge_bytes = EDGE_BYTES.min(file_bytes);
    let mut edges = vec![0; 2 * edge_bytes as usize];
    let (first, last) = edges.split_at_mut(edge_bytes as usize);

    file.read_exact_at(first, 0)?;
    file.read_exact_at(last, file_bytes - edge_bytes)?;

    Ok(xxh3_64(&edges))
}

/// Whether the file ends with the XXH3-64 of everything before, as an intact snapshot does.
fn ends_with_checksum(file: &File, file_bytes: u64) -> io::Result<bool> {
    let Some(body_bytes) = file_bytes.checked_sub(CHECKSUM_BYTES) else { return Ok(false) };

    let mut body = file.take(body_bytes);
    let mut buffer = vec![0; READ_BYTES];
    let mut hash = Xxh3::new();

    while let count @ 1.. = body.read(&mut buffer)? {
        hash.update(&buffer[..count]);
    }

    let mut checksum = [0; CHECKSUM_BYTES as usize];
    file.read_exact_at(&mut checksum, body_bytes)?;

    Ok(checksum == hash.digest().to_le_bytes())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Records a snapshot, applies `change`, and sets another modification time.
    fn provenance_after(change: impl FnOnce(&Path, Vec<u8>) -> io::Result<()>) -> io::Result<Provenance> {
        let folder = tempfile::tempdir()?;
        let path = folder.path().join("ring.node.0.base");
        let body = vec![7; 1000];
        let content = [&body[..], &xxh3_64(&body).to_le_bytes()].concat();
        std::fs::write(&path, &content)?;

        let original = File::open(&path)?;
        let mut inventory = Inventory::default();
        inventory.add(&path, &original)?;

        change(&path, content)?;
        original.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1))?;

        inventory.provenance(&path)
    }

    #[test]
    fn a_touched_file_is_still_own() -> io::Result<()> {
        assert_eq!(provenance_after(|_, _| Ok(()))?, Provenance::Own);
        Ok(())
    }

    #[test]
    fn a_file_that_was_changed_anywhere_is_foreign() -> io::Result<()> {
        for offset in [0, 500, 1007] {
            let flip = |path: &Path, mut content: Vec<u8>| {
                content[offset] ^= 1;
                std::fs::write(path, content)
            };

            assert_eq!(provenance_after(flip)?, Provenance::Foreign, "{offset}");
        }

        Ok(())
    }

    #[test]
    fn a_file_with_the_same_inode_number_on_another_device_is_foreign() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let mut inventory = Inventory::default();
        inventory.add(file.path(), file.as_file())?;

        inventory.0.values_mut().for_each(|entry| entry.id.device += 1);
        assert_eq!(inventory.provenance(file.path())?, Provenance::Foreign);

        Ok(())
    }

    #[test]
    fn a_growing_file_may_change_only_until_it_is_sealed() -> io::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        let mut inventory = Inventory::default();
        inventory.add_growing(file.path(), file.as_file())?;

        std::fs::write(file.path(), "records")?;
        inventory.seal_growing()?;
        assert_eq!(inventory.provenance(file.path())?, Provenance::Own);

        std::fs::write(file.path(), "an older log")?;
        assert_eq!(inventory.provenance(file.path())?, Provenance::Foreign);

        Ok(())
    }

    #[test]
    fn an_identical_copy_in_the_place_of_a_file_is_foreign() -> io::Result<()> {
        let replace = |path: &Path, content| std::fs::remove_file(path).and_then(|()| std::fs::write(path, content));

        assert_eq!(provenance_after(replace)?, Provenance::Foreign);
        assert_eq!(provenance_after(|path, _| std::fs::remove_file(path))?, Provenance::Absent);
        Ok(())
    }
}
