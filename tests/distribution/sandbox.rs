//! Runs programs under bubblewrap, with a temporary folder as their root file system.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process};
use tempfile::TempDir;

use crate::common::node::NodeProcess;
use crate::common::skip::skip;

/// Time allowed for a process to start or stop, and for a request to succeed.
pub const LIMIT: Duration = Duration::from_secs(90);
/// Long enough that no lease expires during a test.
pub const LEASE: &str = "30s";

/// The parts of this machine that make up its operating system.
const SYSTEM_FOLDERS: [&str; 6] = ["/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ssl"];

/// Runs a command that must succeed, and returns its standard output.
#[track_caller]
pub fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The path of a program on PATH. Skips the test if there is none.
pub fn tool(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = std::env::split_paths(&path).map(|folder| folder.join(name));

    candidates.find(|candidate| candidate.is_file()).unwrap_or_else(|| skip(name))
}

/// Gives a file or folder, with its contents, to the user and group `id`. If the tests do not run as root, their own
/// user has that ID in the sandbox and owns the files already.
pub fn set_owner(path: &Path, id: u32) {
    if !geteuid().is_root() {
        return;
    }

    lchown(path, Some(id), Some(id)).unwrap();
    for entry in fs::read_dir(path).into_iter().flatten() {
        set_owner(&entry.unwrap().path(), id);
    }
}

pub struct Sandbox {
    root: TempDir,
    /// Arguments of bubblewrap.
    mounts: Vec<PathBuf>,
    pub environment: BTreeMap<String, String>,
    /// The user and group. Without one, programs run as root and may write anywhere, as the steps of an image build do.
    pub user_id: Option<u32>,
    pub working_folder: String,
}

impl Sandbox {
    pub fn empty() -> Self {
        let sandbox = Self {
            root: tempfile::tempdir().unwrap(),
            mounts: Vec::new(),
            environment: BTreeMap::new(),
            user_id: None,
            working_folder: "/".to_owned(),
        };

        fs::set_permissions(sandbox.root.path(), Permissions::from_mode(0o755)).unwrap();
        sandbox.create_folder("/proc");
        sandbox.create_folder("/dev");

        sandbox
    }

    /// A sandbox with this machine's programs, libraries and root certificates.
    pub fn with_system() -> Self {
        let mut sandbox = Self::empty();
        for folder in SYSTEM_FOLDERS.into_iter().filter(|folder| Path::new(folder).exists()) {
            sandbox.mount_read_only(Path::new(folder), folder);
        }

        sandbox.environment.insert("PATH".to_owned(), "/usr/bin:/bin".to_owned());
        sandbox
    }

    /// Where a path of the sandbox is on this machine. A relative path starts at the working folder.
    pub fn outside(&self, path: &str) -> PathBuf {
        let absolute = Path::new(&self.working_folder).join(path);
        self.root.path().join(absolute.strip_prefix("/").unwrap())
    }

    pub fn create_folder(&self, path: &str) {
        stdout_of(Command::new("install").arg("-d").arg(self.outside(path)));
    }

    /// Writes a file that every user can read and run.
    pub fn write(&self, path: &str, text: &str) {
        self.create_folder(path.rsplit_once('/').unwrap().0);
        fs::write(self.outside(path), text).unwrap();
        fs::set_permissions(self.outside(path), Permissions::from_mode(0o755)).unwrap();
    }

    pub fn mount_read_only(&mut self, source: &Path, path: &str) {
        self.create_folder(path);
        self.mounts.extend(["--ro-bind".into(), source.into(), path.into()]);
    }

    /// Exempts an existing file or folder from the read-only root. Its owner and mode still apply.
    pub fn mount_writable(&mut self, path: &str) {
        let source = self.outside(path);
        self.mounts.extend(["--bind".into(), source, path.into()]);
    }

    /// The program runs as the first process of the sandbox, and shares this machine's network.
    pub fn command(&self, words: &[impl AsRef<str>]) -> Command {
        let id = self.user_id.unwrap_or(0).to_string();
        let root_mount = if self.user_id.is_some() { "--ro-bind" } else { "--bind" };

        let mut command = Command::new(tool("bwrap"));
        command.args(["--unshare-user", "--uid", &id, "--gid", &id]);
        command.args(["--unshare-pid", "--as-pid-1", "--die-with-parent"]);
        command.arg(root_mount).arg(self.root.path()).arg("/").args(&self.mounts);
        command.args(["--proc", "/proc", "--dev", "/dev", "--chdir", &self.working_folder]);
        command.args(words.iter().map(AsRef::as_ref));
        command.env_clear().envs(&self.environment).current_dir("/");

        // A user namespace alone would leave the program with root's access to root's files.
        if let Some(id) = self.user_id.filter(|_| geteuid().is_root()) {
            command.uid(id).gid(id);
        }

        command
    }

    /// Starts a node with its supervisor, which the tests' harness would otherwise turn off.
    pub fn start_node(&self, name: &str, words: &[String]) -> NodeProcess {
        let mut command = self.command(words);
        command.env("NATS_RING_SUPERVISE", "true");

        NodeProcess::spawn_command(name, command)
    }
}

/// The process that bubblewrap started.
pub fn first_process(node: &NodeProcess) -> Pid {
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", node.pid())).unwrap();
    Pid::from_raw(children.trim().parse().unwrap()).unwrap()
}

/// Sends SIGTERM to the first process alone, and asserts that the node drains.
pub async fn stop(node: &NodeProcess) {
    kill_process(first_process(node), Signal::TERM).unwrap();
    assert_eq!(node.wait_exit(LIMIT).await, Some(0), "{}", node.log());
}
