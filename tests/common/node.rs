//! Runs the built binary as a child process on a free HTTP port, so that tests can monitor, signal and stop a node.
//!
//! The HTTP address is parsed from the log line `http listening address=…`. If a test fails, the last lines of the
//! node's log are printed.
#![allow(dead_code, unreachable_pub, clippy::unwrap_used, clippy::print_stderr)] // shared by tests: none uses all of it

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::watch;

use super::cli::PROGRAM;
use super::eventually::eventually;
use super::http::{Answer, Http};

/// Number of log lines retained for a failing test.
const LOG_LINES: usize = 400;
/// Time allowed for a started process to open its HTTP port.
const LISTEN_LIMIT: Duration = Duration::from_secs(20);
/// Time allowed for reading the remaining output of an exited process and its children.
const READ_LIMIT: Duration = Duration::from_secs(20);

/// The captured output of a process.
struct Log {
    last: Mutex<VecDeque<String>>,
    file: Option<File>,
}

impl Log {
    fn add(&self, line: String) {
        if let Some(mut file) = self.file.as_ref() {
            // A full disk should not fail the test.
            let _ = file.write_all(format!("{line}\n").as_bytes());
        }

        let mut last = self.last.lock().unwrap();
        if last.len() == LOG_LINES {
            last.pop_front();
        }

        last.push_back(line);
    }
}

/// A running node. Dropping it kills the process, frozen or not.
pub struct NodeProcess {
    pub name: String,
    child: Mutex<Child>,
    pid: Pid,
    log: Arc<Log>,
    readers: [JoinHandle<()>; 2],
    listening: watch::Receiver<Option<SocketAddr>>,
}

impl NodeProcess {
    /// Starts a node without waiting for it. `nats` is the value of `--nats`: comma-separated server URLs.
    pub fn spawn(name: &str, nats: &str, more: &[&str]) -> Self {
        let mut command = Self::command(PROGRAM, name, nats);
        command.args(more);
        Self::spawn_command(name, command)
    }

    /// The command that runs `program` as a node on a free HTTP port.
    pub fn command(program: impl AsRef<OsStr>, name: &str, nats: &str) -> Command {
        let mut command = Command::new(program);
        command.args(["--node", name, "--nats", nats, "--http", ":0"]);
        command
    }

    /// Starts an arbitrary command under this harness.
    pub fn spawn_command(name: &str, command: Command) -> Self {
        Self::spawn_logging(name, command, None)
    }

    /// Like `spawn_command`, but also appends the full log to `file`.
    pub fn spawn_logging(name: &str, mut command: Command, file: Option<&Path>) -> Self {
        // Run without the supervising process unless the test chooses otherwise, so that signals reach the node itself.
        if !command.get_envs().any(|(name, _)| name == "NATS_RING_SUPERVISE") {
            command.env("NATS_RING_SUPERVISE", "false");
        }

        command.env("NO_COLOR", "1").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|e| panic!("{command:?}: {e}"));
        let file = file.map(|file| OpenOptions::new().create(true).append(true).open(file).unwrap());
        let log = Arc::new(Log { last: Mutex::new(VecDeque::new()), file });
        let (found, listening) = watch::channel(None);
        let found = Arc::new(found);

        let readers = [
            follow(child.stdout.take().unwrap(), log.clone(), found.clone()),
            follow(child.stderr.take().unwrap(), log.clone(), found),
        ];

        let pid = Pid::from_child(&child);
        Self { name: name.to_owned(), child: Mutex::new(child), pid, log, readers, listening }
    }

    /// Waits until the node logs its HTTP address, and returns it.
    pub async fn address(&self) -> SocketAddr {
        let mut listening = self.listening.clone();
        let said = tokio::time::timeout(LISTEN_LIMIT, listening.wait_for(Option::is_some)).await;
        match said {
            Ok(Ok(address)) => (*address).unwrap(),
            _ => panic!("{} does not listen (exit: {:?}); its log:\n{}", self.name, self.exit_status(), self.log()),
        }
    }

    /// The HTTP address, if the node has logged it yet.
    pub fn known_address(&self) -> Option<SocketAddr> {
        *self.listening.borrow()
    }

    /// `http://ADDRESS` followed by `path`, which begins with a slash.
    pub async fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address().await)
    }

    /// Waits until `/ready` returns 200. Panics with the last response on timeout.
    pub async fn wait_ready(&self, limit: Duration) {
        let url = self.url("/ready").await;
        let http = Http::with_limit(Duration::from_secs(2));
        let what = format!("{} is ready", self.name);

        eventually(limit, &what, || async {
            let answer = http.get(&url).await?;
            if answer.status == 200 { Ok(()) } else { Err(format!("{} {}", answer.status, answer.text())) }
        })
        .await;
    }

    /// Posts `body` until the response has status 200, and returns that response.
    pub async fn post_until_ok(&self, http: &Http, path: &str, body: &serde_json::Value, limit: Duration) -> Answer {
        let url = self.url(path).await;
        let what = format!("{} accepts {path} {:.200}", self.name, body.to_string());

        eventually(limit, &what, || async {
            let answer = http.post(&url, body).await?;
            if answer.status == 200 { Ok(answer) } else { Err(answer.text()) }
        })
        .await
    }

    /// Sends SIGTERM, and asserts that the node exits with code 0.
    pub async fn drain(&self, limit: Duration) {
        self.sigterm();
        assert_eq!(self.wait_exit(limit).await, Some(0), "{}:\n{}", self.name, self.log());
    }

    /// Waits until the process has exited and all its output is in the log. Returns the exit code, or `None` if a
    /// signal killed it.
    pub async fn wait_exit(&self, limit: Duration) -> Option<i32> {
        let what = format!("{} has ended", self.name);
        let status = eventually(limit, &what, || async { self.exit_status().ok_or("still running") }).await;

        // Output may still be buffered in the pipes, so wait for the readers to reach EOF.
        let read = || async { self.readers.iter().all(JoinHandle::is_finished).then_some(()).ok_or("not read yet") };
        eventually(READ_LIMIT, &format!("all that {} said is read", self.name), read).await;
        status.code()
    }

    /// Whether the process is still running.
    pub fn is_running(&self) -> bool {
        self.exit_status().is_none()
    }

    /// Sends SIGTERM, which makes the node drain and exit.
    pub fn sigterm(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGINT (Ctrl-C), which is how the examples are stopped.
    pub fn sigint(&self) {
        self.signal(Signal::INT);
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill9(&self) {
        self.signal(Signal::KILL);
        let _ = self.child.lock().unwrap().wait();
    }

    /// Freezes the process. Threads stop one at a time, so this waits for all of them: no request is executed after it
    /// returns.
    #[allow(clippy::disallowed_methods)] // Waiting for an OS process needs a real-time deadline.
    pub fn sigstop(&self) {
        self.signal(Signal::STOP);
        let limit = Instant::now() + Duration::from_secs(10);
        while self.has_running_thread() {
            assert!(Instant::now() < limit, "{} does not stop", self.name);
            std::thread::yield_now();
        }
    }

    /// Whether any thread has not stopped yet. Always false on systems without Linux's `/proc`.
    fn has_running_thread(&self) -> bool {
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.pid())) else { return false };

        let stat = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("stat")).ok();

        // The state follows the thread name, which is in parentheses and may contain any character.
        let runs = |stat: String| stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with('T'));
        threads.flatten().filter_map(stat).any(runs)
    }

    /// Resumes a frozen process.
    pub fn sigcont(&self) {
        self.signal(Signal::CONT);
    }

    /// The process ID.
    pub fn pid(&self) -> u32 {
        self.pid.as_raw_nonzero().get().unsigned_abs()
    }

    /// The most recent log lines.
    pub fn log(&self) -> String {
        self.log.last.lock().unwrap().iter().cloned().collect::<Vec<_>>().join("\n")
    }

    /// Waits for a log line that contains `text`, and returns it.
    pub async fn wait_log(&self, text: &str, limit: Duration) -> String {
        let what = format!("{} logs '{text}'", self.name);
        eventually(limit, &what, || async {
            let log = self.log.last.lock().unwrap();
            log.iter().find(|line| line.contains(text)).cloned().ok_or("not logged")
        })
        .await
    }

    /// The exit status, if the process has exited.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.child.lock().unwrap().try_wait().unwrap()
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) {
        kill_process(self.pid, signal).unwrap_or_else(|e| panic!("{}: {signal:?}: {e}", self.name));
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if let Ok(child) = self.child.get_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }

        if thread::panicking() {
            eprintln!("---- last log lines of {}\n{}\n----", self.name, self.log());
        }
    }
}

/// Spawns a thread that logs one of the process's output streams and scans it for the HTTP address.
fn follow(
    output: impl Read + Send + 'static,
    log: Arc<Log>,
    found: Arc<watch::Sender<Option<SocketAddr>>>,
) -> JoinHandle<()> {
    thread::spawn(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            if let Some(address) = listening_address(&line) {
                found.send_replace(Some(address));
            }

            log.add(line);
        }
    })
}

/// The address in a line such as `… INFO http listening address=127.0.0.1:40123`.
fn listening_address(line: &str) -> Option<SocketAddr> {
    let (_, after) = line.split_once("http listening")?;
    let address = |c: char| c.is_ascii_hexdigit() || matches!(c, '.' | ':' | '[' | ']');
    after.split(|c| !address(c)).find_map(|word| word.parse().ok())
}

#[test]
fn the_address_is_found_in_the_log_line() {
    let port = |line: &str| listening_address(line).map(|a| a.port());
    assert_eq!(port("2026-01-01T10:00:00.1Z  INFO nats_ring: http listening address=127.0.0.1:40123"), Some(40123));
    assert_eq!(port(r#"{"message":"http listening","address":"[::1]:8081"}"#), Some(8081));
    assert_eq!(port("INFO nats connected address=127.0.0.1:4222"), None);
}
