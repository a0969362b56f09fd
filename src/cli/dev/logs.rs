//! Reads the log files of child processes, to find a listening address or the reason for an exit.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::path::Path;

/// Maximum size of one read; enough for the startup messages.
const READ_MAX_BYTES: u64 = 256 * 1024;
/// How much of the end of a log is searched for its last line.
const TAIL_BYTES: u64 = 4096;

/// Current size of the file in bytes, or 0 if it is missing.
pub(super) fn size_bytes(file: &Path) -> u64 {
    std::fs::metadata(file).map_or(0, |metadata| metadata.len())
}

/// Reads up to `READ_MAX_BYTES` starting at `offset`. Returns an empty string on error.
pub(super) fn read_from(file: &Path, offset: u64) -> String {
    let read = || {
        let mut reader = File::open(file)?;
        reader.seek(SeekFrom::Start(offset))?;

        let mut bytes = Vec::new();
        reader.take(READ_MAX_BYTES).read_to_end(&mut bytes)?;
        Ok::<_, std::io::Error>(String::from_utf8_lossy(&bytes).into_owned())
    };

    read().unwrap_or_default()
}

/// The last non-blank line, or a note that the log is empty.
pub(super) fn last_line(file: &Path) -> String {
    let tail = read_from(file, size_bytes(file).saturating_sub(TAIL_BYTES));
    let last = tail.lines().rev().map(str::trim).find(|line| !line.is_empty());
    last.map_or_else(
        || format!("its log {} is empty", file.display()),
        |line| line.trim_start_matches("nats-ring: ").to_owned(),
    )
}

/// The address in a node's line `… http listening address=127.0.0.1:40123 …`.
pub(super) fn listening_address(log: &str) -> Option<SocketAddr> {
    let (_, after) = log.split_once("http listening")?;
    let is_address_char = |c: char| c.is_ascii_hexdigit() || matches!(c, '.' | ':' | '[' | ']');
    after.lines().next()?.split(|c| !is_address_char(c)).find_map(|word| word.parse().ok())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn last_line_skips_blank_lines_and_reports_a_missing_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("node.log");
        assert!(last_line(&file).contains("is empty"));

        std::fs::write(&file, "first\nnats-ring: port taken\n\n").unwrap();
        assert_eq!(last_line(&file), "port taken");
        assert_eq!(read_from(&file, 6), "nats-ring: port taken\n\n");
    }

    #[test]
    fn the_address_is_found_in_text_and_json_lines() {
        let port = |line: &str| listening_address(line).map(|a| a.port());
        assert_eq!(port("INFO x: http listening address=127.0.0.1:40123 node=dead\nnext"), Some(40123));
        assert_eq!(port(r#"{"message":"http listening","address":"[::1]:8081"}"#), Some(8081));
        assert_eq!(port("INFO nats connected address=127.0.0.1:4222"), None);
    }
}
