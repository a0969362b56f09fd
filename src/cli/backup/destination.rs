//! Where an export goes: a file that replaces the previous one only when it is complete, or a pipe.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use tempfile::{NamedTempFile, TempPath};

use crate::cli::common::exit::{CliError, Code};

pub(super) const TEMPORARY_FILE: &str = "a temporary file in TMPDIR";

/// A temporary file beside the file that it will replace. Dropping it deletes it.
struct Replacement {
    file: File,
    temporary: TempPath,
    path: PathBuf,
}

impl Replacement {
    fn commit(self) -> io::Result<()> {
        if let Ok(previous) = fs::metadata(&self.path) {
            // Only root may change the owner, but any user may choose among their own groups.
            let _ = fchown(&self.file, None, Some(previous.gid()));
            let _ = fchown(&self.file, Some(previous.uid()), None);

            self.file.set_permissions(previous.permissions())?;
        }

        self.file.sync_all()?;
        self.temporary.persist(&self.path)?;

        File::open(directory_of(&self.path))?.sync_all()
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Whether the path names an open file of a process, as `/dev/stdout` does through a link.
fn is_descriptor(path: &Path) -> bool {
    let directory = fs::canonicalize(directory_of(path)).unwrap_or_default();
    directory == Path::new("/dev/fd") || directory.starts_with("/proc") && directory.ends_with("fd")
}

/// The number of a descriptor, if it is one of this process.
fn own_descriptor(path: &Path) -> Option<&str> {
    let directory = fs::canonicalize(directory_of(path)).ok()?;
    let is_own = ["/dev/fd", "/proc/self/fd"].iter().any(|own| fs::canonicalize(own).is_ok_and(|own| own == directory));

    if is_own { path.file_name()?.to_str() } else { None }
}

/// Unlike `fs::canonicalize`, this also finds a target that does not exist yet, and stops at a descriptor.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    const MAX_LINKS: usize = 40;

    let mut path = path.to_owned();
    for _ in 0..MAX_LINKS {
        if is_descriptor(&path) {
            return Ok(path);
        }

        let Ok(target) = fs::read_link(&path) else { return Ok(path) };
        path = directory_of(&path).join(target);
    }

    Err(io::Error::other("too many levels of symbolic links"))
}

pub(super) struct ExportFile {
    name: String,
    writer: Arc<Mutex<Box<dyn Write + Send>>>,
    replacement: Option<Replacement>,
}

impl ExportFile {
    /// `-` is standard output.
    pub(super) fn open(path: &Path) -> Result<Self, CliError> {
        if path == Path::new("-") {
            return Ok(Self::new("standard output".to_owned(), io::stdout(), None));
        }

        let name = format!("'{}'", path.display());
        let opened = Self::open_file(path, name.clone());

        opened.map_err(|error| CliError::new(Code::Usage, format!("cannot create {name}: {error}")))
    }

    fn open_file(path: &Path, name: String) -> io::Result<Self> {
        // A symbolic link stays, and its target is replaced.
        let path = follow_links(path)?;

        // The shell has opened this file, and has emptied it if the user wants that. Opening it again would give it a
        // second offset, but the standard library can share only these two descriptors.
        if is_descriptor(&path) {
            return Ok(match own_descriptor(&path) {
                Some("1") => Self::new(name, io::stdout(), None),
                Some("2") => Self::new(name, io::stderr(), None),
                _ => Self::new(name, File::options().append(true).open(&path)?, None),
            });
        }

        // A device or a named pipe must not be replaced.
        if fs::metadata(&path).is_ok_and(|metadata| !metadata.is_file()) {
            return Ok(Self::new(name, File::options().write(true).open(path)?, None));
        }

        let (file, temporary) = NamedTempFile::with_prefix_in(".nats-ring-export-", directory_of(&path))?.into_parts();

        Ok(Self::new(name, file.try_clone()?, Some(Replacement { file, temporary, path })))
    }

    fn new(name: String, writer: impl Write + Send + 'static, replacement: Option<Replacement>) -> Self {
        Self { name, writer: Arc::new(Mutex::new(Box::new(writer))), replacement }
    }

    /// If not, standard output may carry the export.
    pub(super) fn is_regular_file(&self) -> bool {
        self.replacement.is_some()
    }

    /// Whether finishing would replace a file that is anything but an export without keys.
    pub(super) fn replaces_data(&self) -> bool {
        const KEYLESS_STARTS: [&[u8]; 3] =
            [br#"{"nats_ring_export":"#, br#"{"stream_position":"#, br#"{"exported_records":"#];

        let Some(replacement) = &self.replacement else { return false };
        let Ok(previous) = File::open(&replacement.path) else { return replacement.path.exists() };

        let is_keyless = |line: Vec<u8>| KEYLESS_STARTS.iter().any(|start| line.starts_with(start));
        !BufReader::new(previous).split(b'\n').all(|line| line.is_ok_and(is_keyless))
    }

    /// Appends whole lines. It uses another thread, so that a slow reader does not stall the connection to NATS.
    pub(super) async fn append(&self, mut lines: impl Read + Send + 'static) -> Result<(), CliError> {
        const BUFFER_BYTES: usize = 256 * 1024;

        let writer = Arc::clone(&self.writer);
        let write = move || {
            let mut writer = writer.lock();
            let mut buffered = io::BufWriter::with_capacity(BUFFER_BYTES, &mut *writer);

            io::copy(&mut lines, &mut buffered)?;
            buffered.flush()
        };

        let written = tokio::task::spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into()));
        written.map_err(|error| write_failure(&self.name, &error))
    }

    pub(super) async fn append_bytes(&self, lines: Vec<u8>) -> Result<(), CliError> {
        self.append(Cursor::new(lines)).await
    }

    /// Begins a part of the export that can be taken back. For a pipe, it waits in a temporary file.
    pub(super) fn draft(&self) -> Result<Draft<'_>, CliError> {
        let name = if self.is_regular_file() { &self.name } else { TEMPORARY_FILE };

        let open = || {
            let mut file = self.replacement.as_ref().map_or_else(tempfile::tempfile, |own| own.file.try_clone())?;
            let lines = Self::new(name.to_owned(), file.try_clone()?, None);

            Ok(Draft { destination: self, lines, start: file.stream_position()?, file })
        };

        open().map_err(|error| write_failure(name, &error))
    }

    pub(super) fn finish(self) -> Result<(), CliError> {
        self.replacement.map_or(Ok(()), Replacement::commit).map_err(|error| write_failure(&self.name, &error))
    }
}

pub(super) struct Draft<'a> {
    destination: &'a ExportFile,
    pub(super) lines: ExportFile,
    /// Shares its offset with `lines`.
    file: File,
    start: u64,
}

impl Draft<'_> {
    /// Takes back all lines. No append may be in progress.
    pub(super) fn discard(mut self) -> Result<(), CliError> {
        self.rewind()?;
        self.file.set_len(self.start).map_err(|error| write_failure(&self.lines.name, &error))
    }

    pub(super) async fn keep(mut self) -> Result<(), CliError> {
        if self.destination.is_regular_file() {
            return Ok(());
        }

        self.rewind()?;
        self.destination.append(self.file).await
    }

    fn rewind(&mut self) -> Result<(), CliError> {
        self.file.seek(SeekFrom::Start(self.start)).map(drop).map_err(|error| write_failure(&self.lines.name, &error))
    }
}

pub(super) fn write_failure(name: &str, error: &io::Error) -> CliError {
    CliError::new(Code::Internal, format!("cannot write to {name}: {error}"))
}

/// The number of records that an export has written, and about how many it will have.
#[derive(Default)]
pub(super) struct RecordCounts {
    pub(super) written: Cell<u64>,
    pub(super) expected: Cell<u64>,
    /// The stream positions among the written records.
    pub(super) positions: Cell<u64>,
}

impl RecordCounts {
    pub(super) fn add(&self, records: u64) {
        self.written.set(self.written.get() + records);
    }
}
