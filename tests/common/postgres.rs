//! A private PostgreSQL server, run from the system's installation on a free loopback port. Its data folder is deleted
//! on drop.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::print_stderr)] // shared by tests: none uses all of it

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::ports::free_ports;
use super::skip::skip;

const START_LIMIT: Duration = Duration::from_secs(60);
/// The ID of the user "nobody". PostgreSQL refuses to run as root, so it runs as this user when the tests are root.
const NOBODY: u32 = 65_534;

pub struct PostgresServer {
    programs: PathBuf,
    folder: TempDir,
    port: u16,
    process: Option<Child>,
}

/// The folder of the server programs, if they are installed.
fn programs() -> Option<PathBuf> {
    let versions = std::fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = versions.map(|version| version.path().join("bin")).collect();
    found.extend(std::env::var_os("PATH").iter().flat_map(std::env::split_paths));
    found.retain(|folder| folder.join("initdb").exists() && folder.join("postgres").exists());

    found.into_iter().next()
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

impl PostgresServer {
    /// Skips the test if PostgreSQL is not installed.
    pub fn start() -> Self {
        let programs = programs().unwrap_or_else(|| skip("PostgreSQL"));
        let folder = tempfile::tempdir().unwrap();
        std::fs::set_permissions(folder.path(), std::fs::Permissions::from_mode(0o755)).unwrap();

        if is_root() {
            chown(folder.path(), Some(NOBODY), Some(NOBODY)).unwrap();
        }

        let mut server = Self { programs, folder, port: free_ports(1)[0], process: None };
        let mut initdb = server.program("initdb");
        initdb.args(["--auth", "trust", "--username", "postgres", "--no-sync", "--encoding", "UTF8"]);

        let made = initdb.args(["--locale", "C"]).output().unwrap();
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));

        server.start_again();
        server
    }

    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.programs.join(name));
        command.arg("-D").arg(self.data()).current_dir(self.folder.path()).stdin(Stdio::null());

        if is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }

        command
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Writes a file that only the server can read into its data folder.
    pub fn install(&self, name: &str, contents: &str) {
        let file = self.data().join(name);
        std::fs::write(&file, contents).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();

        if is_root() {
            chown(&file, Some(NOBODY), Some(NOBODY)).unwrap();
        }
    }

    pub fn start_again(&mut self) {
        let log = std::fs::File::create(self.folder.path().join("log")).unwrap();
        let port = self.port.to_string();
        let mut command = self.program("postgres");

        command.args(["-p", &port, "-c", "listen_addresses=127.0.0.1", "-c", "unix_socket_directories="]);
        command.stdout(Stdio::null()).stderr(log);
        self.process = Some(command.spawn().unwrap());

        let began = Instant::now();
        while self.try_query("select 1").is_err() {
            assert!(
                began.elapsed() < START_LIMIT,
                "{}",
                std::fs::read_to_string(self.folder.path().join("log")).unwrap()
            );

            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Stops the server immediately, as in a crash. It runs recovery on the next start.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            // SIGQUIT also terminates the server's child processes.
            let pid = Pid::from_raw(i32::try_from(process.id()).unwrap()).unwrap();
            let _ = kill_process(pid, Signal::QUIT);
            process.wait().unwrap();
        }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn url(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    fn try_query(&self, sql: &str) -> Result<String, String> {
        let mut psql = Command::new("psql");
        psql.args(["-X", "-At", "-v", "ON_ERROR_STOP=1", "-c", sql, &self.url()]);

        let output = psql.output().map_err(|error| format!("psql: {error}"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Runs `sql` and returns the rows as `psql` prints them, with columns separated by `|`.
    #[track_caller]
    pub fn query(&self, sql: &str) -> String {
        self.try_query(sql).unwrap_or_else(|error| panic!("{sql}: {error}"))
    }

    /// Writes `stores` to a node settings file, replacing `URL` with this server's URL, and returns the file's path.
    pub fn settings(&self, folder: &Path, stores: &str) -> String {
        let file = folder.join("ring.toml");
        std::fs::write(&file, stores.replace("URL", &self.url())).unwrap();
        file.to_str().unwrap().to_owned()
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        self.stop();
    }
}
