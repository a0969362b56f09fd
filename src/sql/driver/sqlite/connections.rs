//! Opens a database file, and keeps its idle connections.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags, Transaction, TransactionBehavior};

use super::errors::failed;
use crate::cache::WriteError;
use crate::service::BoxError;

/// How long to wait for another program's write lock.
const BUSY_TIMEOUT: Duration = Duration::from_secs(2);

/// A database file and its idle connections.
pub(super) struct ConnectionPool {
    /// The file's path, which may be followed by `?` and options.
    path: PathBuf,
    idle: Mutex<Vec<FileConnection>>,
    max_idle: usize,
}

/// A connection, and the file that it has open.
pub(super) struct FileConnection {
    pub(super) connection: Connection,
    /// The device and inode, which change when another file is renamed to the path.
    file_id: Option<(u64, u64)>,
}

impl ConnectionPool {
    pub(super) fn new(path: PathBuf, max_idle: usize) -> Self {
        Self { path, idle: Mutex::default(), max_idle }
    }

    /// Takes an idle connection to the file that is now at the path, or opens one.
    pub(super) fn acquire(&self) -> Result<FileConnection, BoxError> {
        let (file, name) = file_and_name(&self.path);
        let file_id = std::fs::metadata(file).ok().map(|metadata| (metadata.dev(), metadata.ino()));
        let mut idle = self.idle.lock();

        idle.retain(|idle| idle.file_id == file_id);

        if let Some(idle) = idle.pop() {
            return Ok(idle);
        }

        drop(idle);

        // No `CREATE` flag, so that a mistyped path does not create an empty database.
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX | OpenFlags::SQLITE_OPEN_URI;
        let connection =
            Connection::open_with_flags(name, flags).map_err(|error| format!("{}: {error}", self.path.display()))?;
        connection.busy_timeout(BUSY_TIMEOUT)?;

        // The default depends on how SQLite was built.
        connection.pragma_update(None, "foreign_keys", true)?;
        Ok(FileConnection { connection, file_id })
    }

    /// Returns a connection to the pool, or closes it if the pool is full.
    pub(super) fn release(&self, connection: FileConnection) {
        let mut idle = self.idle.lock();
        if idle.len() < self.max_idle {
            idle.push(connection);
        }
    }
}

/// Returns the database file, and the name by which SQLite opens it with the options that follow a `?`.
fn file_and_name(path: &Path) -> (&Path, PathBuf) {
    let options = path.to_str().and_then(|path| path.split_once('?'));

    // SQLite parses a `file:` name itself, and a file's name may contain `?`.
    let Some((file, options)) = options.filter(|(file, _)| !file.starts_with("file:") && !path.exists()) else {
        return (path, path.to_owned());
    };

    // A new file would lack the table, so it is not created even with `mode=rwc`.
    let options: Vec<&str> = options.split('&').filter(|option| *option != "mode=rwc").collect();
    let escaped = file.replace('%', "%25").replace('#', "%23");
    (Path::new(file), format!("file:{escaped}?{}", options.join("&")).into())
}

/// Begins a transaction with the write lock, because upgrading a read transaction can fail.
pub(super) fn lock_for_writing(connection: &mut Connection) -> Result<Transaction<'_>, WriteError> {
    connection.transaction_with_behavior(TransactionBehavior::Immediate).map_err(failed)
}
