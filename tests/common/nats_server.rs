//! Real NATS servers for tests. Each has a free port and its own store, and can be stopped, killed, frozen or restarted
//! with its data. Dropping a server kills it and deletes its files.

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use nats_ring::connect::{ConnectOptions, Connection};
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use tempfile::TempDir;

use super::cli::{nats_server, root};
use super::ports::free_ports;
use super::skip::skip;

/// Time allowed for a server to report that it is ready.
const READY_TIMEOUT: Duration = Duration::from_secs(20);
/// The subdirectory in which a server stores its streams.
const STORE: &str = "jetstream";
/// Detects a frozen client or server within six seconds.
const PINGS: &str = "ping_interval: \"2s\"\nping_max: 2\n";

/// How to start a server.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// Whether to enable JetStream.
    pub jetstream: bool,
    /// Extra configuration lines.
    pub extra: String,
    /// A server binary to use instead of the default.
    pub program: Option<PathBuf>,
    /// A file that receives the server's full log.
    pub log: Option<PathBuf>,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self { jetstream: true, extra: String::new(), program: None, log: None }
    }
}

/// One server.
#[derive(Debug)]
pub struct NatsServer {
    dir: TempDir,
    options: ServerOptions,
    name: String,
    port: Option<u16>,
    child: Option<Child>,
}

impl NatsServer {
    /// Starts a server with JetStream and returns when it is ready.
    pub fn start() -> Self {
        Self::start_with(ServerOptions::default())
    }

    /// Starts a server and returns when it is ready.
    pub fn start_with(options: ServerOptions) -> Self {
        let mut server = Self::prepared("test-server", options);
        server.launch().wait_ready(&mut server.port);
        server
    }

    fn prepared(name: &str, options: ServerOptions) -> Self {
        let dir = tempfile::Builder::new().prefix("nats-ring-test-").tempdir().unwrap();
        Self { dir, options, name: name.to_owned(), port: None, child: None }
    }

    /// The client URL.
    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port())
    }

    /// The client port, which stays the same across restarts.
    pub fn port(&self) -> u16 {
        self.port.expect("server was never ready")
    }

    /// Options for a connection to this server.
    pub fn connect_options(&self) -> ConnectOptions {
        ConnectOptions { wait: Duration::from_secs(20), ..ConnectOptions::new([self.url()]) }
    }

    /// A connection to this server.
    pub async fn connect(&self) -> Connection {
        Connection::open(&self.connect_options()).await.unwrap()
    }

    /// Stops the server with SIGTERM, keeping its files.
    pub fn stop(&mut self) {
        self.end(Signal::TERM);
    }

    /// Kills the server with SIGKILL, keeping its files.
    pub fn kill9(&mut self) {
        self.end(Signal::KILL);
    }

    /// Restarts the server with the same port and files, stopping it first if it is running.
    pub fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Starts it again after [`Self::stop`] or [`Self::kill9`], on the same port and with its files.
    pub fn start_again(&mut self) {
        self.launch().wait_ready(&mut self.port);
    }

    /// Replaces `old` by `new` in the extra configuration lines. A running server reloads them.
    pub fn edit_config(&mut self, old: &str, new: &str) {
        assert!(self.options.extra.contains(old), "the configuration lacks {old:?}");
        self.options.extra = self.options.extra.replace(old, new);

        let config = self.dir.path().join("server.conf");
        std::fs::write(&config, std::fs::read_to_string(&config).unwrap().replace(old, new)).unwrap();

        if self.child.is_some() {
            kill_process(self.pid(), Signal::HUP).unwrap();
        }
    }

    /// Copies the server's store. The server must be stopped.
    pub fn copy_files(&self) -> TempDir {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&self.dir.path().join(STORE), copy.path());
        copy
    }

    /// Replaces the store with an earlier copy, discarding all later writes. The server must be stopped.
    pub fn restore_files(&self, copy: TempDir) {
        let store = self.dir.path().join(STORE);
        std::fs::remove_dir_all(&store).unwrap();
        copy_dir(copy.path(), &store);
    }

    /// Freezes the server: connections stay open but get no responses.
    pub fn pause(&self) {
        kill_process(self.pid(), Signal::STOP).unwrap();
        // Signal delivery is asynchronous, so wait until the process has stopped.
        waitpid(Some(self.pid()), WaitOptions::UNTRACED).unwrap();
    }

    /// Resumes a frozen server.
    pub fn resume(&self) {
        kill_process(self.pid(), Signal::CONT).unwrap();
    }

    /// The process ID. Panics if the server is not running.
    pub fn process_id(&self) -> u32 {
        self.child.as_ref().expect("server is not running").id()
    }

    fn pid(&self) -> Pid {
        Pid::from_child(self.child.as_ref().expect("server is not running"))
    }

    fn end(&mut self, signal: Signal) {
        let Some(mut child) = self.child.take() else { return };

        let pid = Pid::from_child(&child);
        let _ = kill_process(pid, signal);

        // A frozen process does not handle SIGTERM until it is resumed.
        let _ = kill_process(pid, Signal::CONT);
        let _ = child.wait();
    }

    fn launch(&mut self) -> Starting {
        let config = self.dir.path().join("server.conf");
        let port = self.port.map_or_else(|| "-1".to_owned(), |port| port.to_string());
        let store = self.dir.path().join(STORE);
        let jetstream =
            if self.options.jetstream { format!("jetstream {{ store_dir: {store:?} }}\n") } else { String::new() };

        let text = format!(
            "listen: \"127.0.0.1:{port}\"\nserver_name: {}\n{PINGS}{jetstream}{}\n",
            self.name, self.options.extra
        );

        std::fs::write(&config, text).unwrap();
        let mut child = Command::new(self.options.program.clone().unwrap_or_else(nats_server))
            .arg("-c")
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("nats-server cannot be started");

        let (tx, lines) = mpsc::channel();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let mut file =
            self.options.log.as_ref().map(|file| OpenOptions::new().create(true).append(true).open(file).unwrap());

        // Drain stderr, so that the server never blocks on a full pipe.
        std::thread::spawn(move || {
            for line in stderr.lines().map_while(Result::ok) {
                if let Some(file) = &mut file {
                    // A full disk should not fail the test.
                    let _ = file.write_all(format!("{line}\n").as_bytes());
                }

                let _ = tx.send(line);
            }
        });

        self.child = Some(child);
        Starting { lines }
    }
}

impl Drop for NatsServer {
    fn drop(&mut self) {
        self.kill9();
    }
}

/// A server that has been launched but may not be ready yet.
struct Starting {
    lines: mpsc::Receiver<String>,
}

impl Starting {
    fn wait_ready(self, port: &mut Option<u16>) {
        let deadline = Instant::now() + READY_TIMEOUT;
        let mut log = Vec::new();
        while let Ok(line) = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            if let Some((_, address)) = line.split_once("Listening for client connections on ") {
                *port = address.rsplit(':').next().and_then(|text| text.trim().parse().ok());
            }

            if line.contains("Server is ready") {
                return;
            }

            log.push(line);
        }

        panic!("nats-server did not become ready:\n{}", log.join("\n"));
    }
}

/// Three servers with a replicated JetStream.
#[derive(Debug)]
pub struct NatsCluster {
    servers: Vec<NatsServer>,
}

impl NatsCluster {
    /// Starts three servers and waits until each is ready. A leader may not have been elected yet.
    pub fn start() -> Self {
        Self::start_with("")
    }

    /// Like `start`, with extra configuration lines for each server.
    pub fn start_with(extra: &str) -> Self {
        Self::start_program(&nats_server(), extra)
    }

    /// Like `start_with`, for another version of the server.
    pub fn start_program(program: &Path, extra: &str) -> Self {
        let ports = free_ports(3);
        let routes = ports.iter().map(|port| format!("\"nats://127.0.0.1:{port}\"")).collect::<Vec<_>>().join(", ");
        Self::launch((0..3).map(|n| {
            let listen = format!("listen: \"127.0.0.1:{}\"", ports[n]);
            let extra = format!("cluster {{ name: test, {listen}, routes: [{routes}] }}\n{extra}");
            ServerOptions { extra, program: Some(program.to_owned()), ..ServerOptions::default() }
        }))
    }

    /// Starts three servers that reach each other only through the given routes; `routes[n]` are those of server `n`.
    /// They advertise no other usable address to clients or peers, so proxies on the links cannot be bypassed.
    pub fn start_routed(ports: &[u16], routes: &[Vec<String>], logs: &Path, extra: &str) -> Self {
        Self::launch((0..3).map(|n| {
            let routes = routes[n].iter().map(|url| format!("\"{url}\"")).collect::<Vec<_>>().join(", ");

            // Servers also learn each other's addresses by gossip, so advertise one on which nothing listens.
            let told = "no_advertise: true, advertise: \"127.0.0.1:1\"";
            let listen = format!("listen: \"127.0.0.1:{}\"", ports[n]);
            let extra = format!("cluster {{ name: test, {listen}, {told}, routes: [{routes}] }}\n{extra}");

            ServerOptions { extra, log: Some(logs.join(format!("server-{n}.log"))), ..ServerOptions::default() }
        }))
    }

    fn launch(options: impl Iterator<Item = ServerOptions>) -> Self {
        let mut servers: Vec<_> =
            options.enumerate().map(|(n, options)| NatsServer::prepared(&format!("server-{n}"), options)).collect();
        let starting: Vec<_> = servers.iter_mut().map(NatsServer::launch).collect();
        for (server, starting) in servers.iter_mut().zip(starting) {
            starting.wait_ready(&mut server.port);
        }

        Self { servers }
    }

    /// One of the servers, 0 to 2.
    pub fn server(&mut self, n: usize) -> &mut NatsServer {
        &mut self.servers[n]
    }

    /// All addresses, comma-separated.
    pub fn url(&self) -> String {
        self.servers.iter().map(NatsServer::url).collect::<Vec<_>>().join(",")
    }

    /// Options for a connection to any of the servers.
    pub fn connect_options(&self) -> ConnectOptions {
        ConnectOptions { wait: Duration::from_secs(30), ..ConnectOptions::new([self.url()]) }
    }

    /// A connection to any of the servers, once JetStream has a leader.
    pub async fn connect(&self) -> Connection {
        Connection::open(&self.connect_options()).await.unwrap()
    }
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();

    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());

        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

/// Another version of the server, from `nats/install.sh --old-servers`. Skips the test if it is not installed.
pub fn old_server(version: &str) -> PathBuf {
    let file = root().join("nats/.bin").join(version).join("nats-server");
    if !file.is_file() {
        skip(&format!("nats-server {version}"));
    }

    file
}

/// A server that reports a different creation time for a stream that was edited between two restarts: the one named
/// by `NATS_RING_NATS_SERVER`, or the oldest supported release line.
pub fn other_creation_server() -> PathBuf {
    std::env::var_os("NATS_RING_NATS_SERVER").map_or_else(|| old_server("2.11.11"), PathBuf::from)
}

/// Whether the server has deleted a consumer, and then failed to remove its folder because it was still writing the
/// consumer's state there.
pub fn has_left_consumer_folder(subject: &str, response: &serde_json::Value) -> bool {
    let description = response["error"]["description"].as_str().unwrap_or_default();

    subject.contains("CONSUMER.DELETE.") && description.contains("directory not empty")
}
