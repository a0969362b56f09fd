//! A temporary folder in which the manual's commands run as written, with free ports in place of the documented ones.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::cli::{PROGRAM, example, nats_cli, nats_server, root, typescript_tools};
use crate::common::skip::skip;
use crate::server_conf::{ConfFolder, PortMap};

/// The limit for any one step. Generous, because other tests share the machine.
pub const STEP_LIMIT: Duration = Duration::from_secs(90);
/// `curl` prints this and the status code to standard error after each request.
pub const STATUS_MARKER: &str = "[HTTP status ";
/// The log that stands in for the reader's terminal.
pub const TERMINAL: &str = "terminal";

pub struct Sandbox {
    // Declared first, so that the processes end before their folder is removed.
    processes: Vec<Process>,
    folder: ConfFolder,
}

/// A command in its own process group.
struct Process {
    line: String,
    child: Child,
    log: String,
}

fn output_of(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output().unwrap_or_else(|_| skip(program));

    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

impl Sandbox {
    pub fn new() -> Self {
        let sandbox = Self { processes: Vec::new(), folder: ConfFolder::new() };
        for folder in [".bin", ".logs"] {
            fs::create_dir(sandbox.path().join(folder)).unwrap();
        }

        for folder in ["docs", "examples"] {
            std::os::unix::fs::symlink(root().join(folder), sandbox.path().join(folder)).unwrap();
        }

        let status = format!("write-out = \"%{{stderr}}{STATUS_MARKER}%{{http_code}}]\\n\"");
        fs::write(sandbox.path().join(".curlrc"), format!("silent\nshow-error\nnoproxy = \"*\"\n{status}\n")).unwrap();

        let server = nats_server().display().to_string();
        let port = sandbox.ports().get(4222);
        let configured = format!("case \"$*\" in *-c*) exec '{server}' \"$@\" ;; esac");
        let plain = format!("exec '{server}' -a 127.0.0.1 -p {port} -sd nats/.data/plain \"$@\"");

        sandbox.shim("nats-server", &format!("{configured}\n{plain}"));

        // `dev` takes its server only from a flag.
        let with_server = r#"[ "$1 $2" != "dev kill" ] || set -- "$@" --nats "$NATS_URL""#;
        sandbox.shim("nats-ring", &format!("{with_server}\nexec '{PROGRAM}' \"$@\""));

        let run_example = format!("'run --example counter') exec '{}' ;;", example("counter").display());
        let unknown = "*) echo \"the test does not know 'cargo $*'\" >&2; exit 99 ;;";

        sandbox.shim(
            "cargo",
            &format!("case \"$*\" in\n'build --locked --bin nats-ring'*) ;;\n{run_example}\n{unknown}\nesac"),
        );

        sandbox
    }

    /// Puts the `nats` CLI on PATH. Skips the test if it is not installed.
    pub fn add_nats_cli(&self) {
        self.shim("nats", &format!("exec '{}' \"$@\"", nats_cli().display()));
    }

    /// Lets `npm install --global` link the tools that are installed for the tests. Skips the test without them.
    pub fn add_npm(&self) {
        let programs = typescript_tools().join(".bin");
        let link = format!("for name; do ln -s '{}'/\"$name\" .bin; done", programs.display());

        self.shim("npm", &format!("[ \"$1 $2\" = 'install --global' ] || exit 99\nshift 2\n{link}"));
    }

    /// Lets `pip install` check that its packages are among those of the tests. Skips the test without them.
    pub fn add_pip(&self) {
        let packages = root().join("target/clients/frameworks");
        if !packages.is_dir() {
            skip("FastAPI");
        }

        let python = output_of("python3", &["-c", "import sys; print(sys.executable)"]);
        let packages = packages.display();

        self.shim("python3", &format!("PYTHONPATH='{packages}' exec '{python}' -B \"$@\""));
        self.shim("pip", &format!("[ $1 = install ] || exit 99\nshift\ncd '{packages}' && ls -d \"$@\" > /dev/null"));
    }

    /// Lets `go` keep its cache, which is outside this home. Skips the test if it is not installed.
    pub fn add_go(&self) {
        let [root, cache] = ["GOROOT", "GOCACHE"].map(|name| output_of("go", &["env", name]));

        self.shim("go", &format!("GOCACHE='{cache}' exec '{root}/bin/go' \"$@\""));
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    pub fn ports(&self) -> &PortMap {
        &self.folder.ports
    }

    /// Runs a script, appending its output to [`TERMINAL`]. Panics if it fails.
    pub async fn run(&mut self, script: &str) {
        self.start(script, TERMINAL);
        let status = self.wait_for_exit(script).await;
        assert!(status.success(), "`{script}` failed ({status})");
    }

    /// Starts a command in the background, appending its output to the named log.
    pub fn start(&mut self, line: &str, log: &str) {
        let mut command = Command::new("bash");
        command.args(["-e", "-o", "pipefail", "-c", &self.ports().rewrite(line)]).current_dir(self.path());
        self.start_command(line, command, log);
    }

    /// Like [`start`](Self::start), for a command that is not a line of shell. `line` identifies it.
    pub fn start_command(&mut self, line: &str, mut command: Command, log: &str) {
        let path = format!("{}:{}", self.path().join(".bin").display(), std::env::var("PATH").unwrap_or_default());
        let nats = format!("nats://127.0.0.1:{}", self.ports().get(4222));
        command.env("PATH", path).env("HOME", self.path()).env("CURL_HOME", self.path());
        command.env("NO_COLOR", "1").env("NATS_URL", &nats).env("NATS_RING_NATS", &nats);
        command.env("NATS_SERVER", nats_server());
        command.env_remove("XDG_CONFIG_HOME").env_remove("CARGO").env_remove("MAKEFLAGS").env_remove("MAKELEVEL");

        let output = OpenOptions::new().create(true).append(true).open(self.path().join(".logs").join(log)).unwrap();
        command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output).process_group(0);

        let child = command.spawn().unwrap_or_else(|error| panic!("`{line}`: {error}"));
        self.processes.push(Process { line: line.to_owned(), child, log: log.to_owned() });
    }

    pub fn log(&self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.path().join(".logs").join(name)).unwrap_or_default()).into_owned()
    }

    /// Sends SIGINT to the process group of the command, as Ctrl-C does.
    pub fn interrupt(&self, line: &str) {
        kill_process_group(Pid::from_child(&self.processes[self.position(line)].child), Signal::INT).unwrap();
    }

    /// Waits for the command that was started with this line.
    pub async fn wait_for_exit(&mut self, line: &str) -> ExitStatus {
        let position = self.position(line);
        let started = Instant::now();
        loop {
            if let Some(status) = self.processes[position].child.try_wait().unwrap() {
                self.processes.remove(position);
                return status;
            }

            assert!(started.elapsed() < STEP_LIMIT, "`{line}` is still running after {STEP_LIMIT:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Whether a running command writes to [`TERMINAL`].
    pub fn has_background_output(&self) -> bool {
        self.processes.iter().any(|process| process.log == TERMINAL)
    }

    /// Panics if a server or a node has exited.
    pub fn assert_servers_run(&mut self) {
        for process in self.processes.iter_mut().filter(|process| process.log != TERMINAL) {
            assert_eq!(process.child.try_wait().unwrap(), None, "`{}` has exited", process.line);
        }
    }

    fn position(&self, line: &str) -> usize {
        self.processes.iter().rposition(|process| process.line == line).unwrap()
    }

    fn shim(&self, name: &str, body: &str) {
        let path = self.path().join(".bin").join(name);
        fs::write(&path, format!("#!/usr/bin/env bash\n{body}\n")).unwrap();
        File::open(&path).unwrap().set_permissions(fs::Permissions::from_mode(0o755)).unwrap();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for entry in fs::read_dir(self.path().join(".logs")).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                eprintln!("---- log of {name}\n{}", self.log(&name));
            }
        }

        for process in self.processes.iter_mut().rev() {
            // Fails only if the command has already exited.
            let _ = kill_process_group(Pid::from_child(&process.child), Signal::KILL);
            let _ = process.child.wait();
        }
    }
}
