//! Disks that a test can really fill. They need Linux with user namespaces.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::skip::skip;

const INODES: u64 = 10_000;

/// A file system of a fixed size, in a mount namespace that lasts until this is dropped.
pub struct SmallDisk {
    holder: Child,
    pub path: PathBuf,
}

impl SmallDisk {
    pub fn mount(folder: &Path, bytes: u64) -> Self {
        let script =
            format!(r#"mount -t tmpfs -o size={bytes},nr_inodes={INODES} disk "$0" && echo mounted && exec cat"#);
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", &script]).arg(folder);

        let holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut holder = holder.unwrap_or_else(|_| skip("unshare"));

        let mut line = String::new();
        BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();

        let disk = Self { path: format!("/proc/{}/root{}", holder.id(), folder.display()).into(), holder };
        if line.is_empty() {
            skip("user namespaces");
        }

        disk
    }

    /// Takes the space that is free now. A node frees more when it deletes a log or an unfinished snapshot.
    pub fn fill(&self) {
        let mut filler = std::fs::File::options().create(true).append(true).open(self.path.join("filler")).unwrap();
        std::io::copy(&mut std::io::repeat(0), &mut filler).unwrap_err();
    }

    pub fn free_only(&self, bytes: u64) {
        let filler = std::fs::File::options().write(true).open(self.path.join("filler")).unwrap();
        filler.set_len(filler.metadata().unwrap().len() - bytes).unwrap();
    }

    /// Creates empty files until no inode is left.
    pub fn use_all_inodes(&self) {
        let create = |number: u64| std::fs::File::create(self.path.join(format!("filler-{number}")));
        assert!((0..2 * INODES).any(|number| create(number).is_err()));
    }

    pub fn free(&self) {
        std::fs::remove_file(self.path.join("filler")).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}
