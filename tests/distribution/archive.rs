//! The archive of `make dist`: its contents, its systemd unit, and a ring that runs from it.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::PathBuf;
use std::process::Command;

use rustix::process::{Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use crate::common::eventually::eventually;
use crate::common::http::Http;
use crate::common::nats_server::NatsServer;
use crate::common::node::NodeProcess;
use crate::common::ports::free_ports;
use crate::greeting::{assert_has_greeting, set_greeting};
use crate::name_resolution::assert_resolves_through_dns;
use crate::sandbox::{LEASE, LIMIT, Sandbox, first_process, set_owner, stdout_of, stop, tool};

const CACHE_UNIT: &str = "lib/systemd/system/nats-ring.service";
const WORKER_UNIT: &str = "lib/systemd/system/nats-ring-worker.service";
/// Stands in for the unit's user.
const USER_ID: u32 = 65_000;

fn dist_folder() -> PathBuf {
    std::env::var_os("NATS_RING_DIST").expect("run these tests with `make test-dist`").into()
}

fn archive_name() -> String {
    let compiler = stdout_of(Command::new("rustc").arg("-vV"));
    let host = compiler.lines().find_map(|line| line.strip_prefix("host: ")).unwrap();

    format!("nats-ring-{}-{host}.tar.gz", env!("CARGO_PKG_VERSION"))
}

/// The unpacked archive, which the sandboxes see as /usr/local.
struct Installation {
    prefix: TempDir,
    unit: &'static str,
}

impl Installation {
    fn unpack() -> Self {
        Self::unpack_for(CACHE_UNIT)
    }

    fn unpack_for(unit: &'static str) -> Self {
        let prefix = tempfile::tempdir().unwrap();
        fs::set_permissions(&prefix, fs::Permissions::from_mode(0o755)).unwrap();

        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(dist_folder().join(archive_name())).arg("--strip-components=1");
        stdout_of(tar.current_dir(&prefix));

        Self { prefix, unit }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.prefix.path().join(file)
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).unwrap()
    }

    fn unit_setting(&self, name: &str) -> String {
        let unit = self.read(self.unit);
        let value = unit.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));

        value.unwrap_or_else(|| panic!("the unit has no {name}")).to_owned()
    }

    /// The words of a command in the unit, without the prefix that makes systemd ignore a failure.
    fn unit_command(&self, name: &str) -> Vec<String> {
        self.unit_setting(name).trim_start_matches('-').split(' ').map(str::to_owned).collect()
    }

    /// A machine as systemd presents it to the unit: read-only, except for the folders that the unit asks for.
    fn machine(&self) -> Sandbox {
        let mut machine = Sandbox::with_system();
        machine.mount_read_only(self.prefix.path(), "/usr/local");

        let runtime_folder = format!("/run/{}", self.unit_setting("RuntimeDirectory"));
        let state_folder = format!("/var/lib/{}", self.unit_setting("StateDirectory"));
        for folder in [&runtime_folder, &state_folder, "/tmp"] {
            machine.create_folder(folder);
            set_owner(&machine.outside(folder), USER_ID);
            machine.mount_writable(folder);
        }

        machine.user_id = Some(USER_ID);
        machine.working_folder = self.unit_setting("WorkingDirectory");
        machine
    }
}

fn settings_file(name: &str, server: &NatsServer) -> String {
    let lines = [
        format!("node = '{name}'"),
        format!("nats = '{}'", server.url()),
        format!("lease = '{LEASE}'"),
        "http = ':0'".to_owned(),
        "consistency = 'quorum'".to_owned(),
        "data-dir = '/var/lib/nats-ring'".to_owned(),
    ];

    lines.join("\n")
}

async fn wait_for_three_replicas(node: &NodeProcess) {
    let url = node.url("/ring").await;

    eventually(LIMIT, "every partition has three replicas", || async {
        let ring = Http::new().get(&url).await?.json();
        let partitions = ring["partitions"].as_array().cloned().unwrap_or_default();
        let replicated = partitions.iter().filter(|row| row["in_sync"].as_array().is_some_and(|all| all.len() == 3));

        if replicated.count() == 64 { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
}

#[test]
fn the_checksum_matches_the_archive() {
    let mut check = Command::new("sha256sum");
    check.arg("--check").arg(format!("{}.sha256", archive_name())).current_dir(dist_folder());

    assert_eq!(stdout_of(check.env("LC_ALL", "C")), format!("{}: OK\n", archive_name()));
}

#[test]
fn the_archive_has_a_stripped_program() {
    let installation = Installation::unpack();
    let program = installation.path("bin/nats-ring");

    let sections = stdout_of(Command::new("readelf").arg("--section-headers").arg(&program));
    assert!(sections.contains(".text") && !sections.contains(".symtab"), "{sections}");
}

#[test]
fn the_program_of_the_archive_runs_in_an_empty_root() {
    let installation = Installation::unpack();
    let sandbox = Sandbox::empty();
    fs::copy(installation.path("bin/nats-ring"), sandbox.outside("/nats-ring")).unwrap();

    assert_resolves_through_dns(&sandbox);
}

/// The standard library reads the monotonic clock through glibc, and the ring reads the boot clock through rustix.
#[test]
fn the_ring_reads_its_clock_without_a_system_call_wherever_glibc_does() {
    let server = NatsServer::start();
    let installation = Installation::unpack();

    let mut strace = Command::new(tool("strace"));
    strace.args(["-f", "-e", "trace=clock_gettime", "timeout", "2"]).arg(installation.path("bin/nats-ring"));
    strace.args(["--nats", &server.url(), "--http", "127.0.0.1:0"]);

    let trace = String::from_utf8_lossy(&strace.output().unwrap().stderr).into_owned();
    assert!(trace.contains("http listening"), "{trace}");
    assert_eq!(trace.contains("CLOCK_BOOTTIME"), trace.contains("CLOCK_MONOTONIC"));
}

#[test]
fn the_archive_has_licences_and_completions() {
    let installation = Installation::unpack();
    let expected = [
        ("share/doc/nats-ring/LICENSE-MIT", "Permission is hereby granted"),
        ("share/doc/nats-ring/LICENSE-APACHE", "Apache License"),
        ("share/doc/nats-ring/THIRD-PARTY-NOTICES", "Tokio Contributors"),
        // The author of jemalloc, whose C code a crate bundles.
        ("share/doc/nats-ring/THIRD-PARTY-NOTICES", "Jason Evans"),
        ("share/doc/nats-ring/THIRD-PARTY-NOTICES", "GNU C Library"),
        ("share/doc/nats-ring/THIRD-PARTY-NOTICES", "from the source package glibc 2."),
        ("share/doc/nats-ring/THIRD-PARTY-NOTICES", "Written offer"),
        ("share/doc/nats-ring/LGPL-2.1", "GNU LESSER GENERAL PUBLIC LICENSE"),
        ("share/zsh/site-functions/_nats-ring", "#compdef nats-ring"),
        ("share/fish/vendor_completions.d/nats-ring.fish", "complete -c nats-ring"),
    ];
    for (file, text) in expected {
        assert!(installation.read(file).contains(text), "{file} lacks '{text}'");
    }

    let script = "source /usr/local/share/bash-completion/completions/nats-ring && complete -p nats-ring";
    stdout_of(&mut installation.machine().command(&["bash", "-c", script]));
}

#[test]
fn the_units_pass_systemd_analyze_verify() {
    let installation = Installation::unpack();
    let machine = installation.machine();
    machine.create_folder("/run/systemd");

    let analyze = tool("systemd-analyze");
    let verify = |unit: &str| machine.command(&[analyze.to_str().unwrap(), "verify", unit]).output().unwrap();

    // An unknown setting or a bad value is only a warning.
    for unit in [CACHE_UNIT, WORKER_UNIT] {
        let output = verify(&format!("/usr/local/{unit}"));
        assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    }

    machine.write("/tmp/misspelt.service", &installation.read(CACHE_UNIT).replace("KillMode=", "KilMode="));
    let output = verify("/tmp/misspelt.service");
    assert!(String::from_utf8_lossy(&output.stderr).contains("KilMode"), "{output:?}");
}

#[test]
fn the_unit_does_not_restart_a_node_with_invalid_settings() {
    let installation = Installation::unpack();
    let machine = installation.machine();
    machine.write("/etc/nats-ring/node.toml", "memory = 'plenty'");

    let output = machine.command(&installation.unit_command("ExecStart")).output().unwrap();
    let code = output.status.code().unwrap().to_string();

    assert!(
        installation.unit_setting("RestartPreventExitStatus").split(' ').any(|listed| listed == code),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_unprivileged_nodes_run_from_the_archive_with_the_commands_of_the_unit() {
    let server = NatsServer::start();
    let installation = Installation::unpack();
    let machines = [(); 3].map(|()| installation.machine());
    let start = |number: usize| {
        let name = format!("node-{number}");
        machines[number].write("/etc/nats-ring/node.toml", &settings_file(&name, &server));
        machines[number].start_node(&name, &installation.unit_command("ExecStart"))
    };
    let run_after_stop =
        |number: usize| stdout_of(&mut machines[number].command(&installation.unit_command("ExecStopPost")));

    let nodes = [0, 1, 2].map(start);
    for node in &nodes {
        node.wait_ready(LIMIT).await;

        let process = fs::metadata(format!("/proc/{}", first_process(node).as_raw_nonzero())).unwrap();
        assert_ne!(process.uid(), 0, "{} runs as root", node.name);
    }

    wait_for_three_replicas(&nodes[0]).await;
    set_greeting(&nodes[0]).await;

    // The end of a sandbox's first process kills all others, as systemd does when a stop times out.
    kill_process(first_process(&nodes[0]), Signal::KILL).unwrap();
    nodes[0].wait_exit(LIMIT).await;
    assert!(run_after_stop(0).starts_with("revoked the lease of node-0"));
    assert_has_greeting(&nodes[1]).await;

    for number in [1, 2] {
        stop(&nodes[number]).await;
        assert!(run_after_stop(number).starts_with("nothing to do"));
    }

    // No node runs now, so the entry can only come from the state folders.
    let restarted = [0, 1, 2].map(start);
    for node in &restarted {
        node.wait_ready(LIMIT).await;
        assert_has_greeting(node).await;
    }
}

/// Installs the example worker, and the settings of the guide with local addresses.
fn install_worker(machine: &Sandbox, name: &str, server: &NatsServer) {
    let guide = include_str!("../../docs/guides/production.md");
    let (_, rest) = guide.split_once("```toml\n").unwrap();
    let (settings, _) = rest.split_once("```").unwrap();

    let localise = |line: &str| match line.split(' ').next().unwrap() {
        key @ ("node" | "zone") => format!("{key} = '{name}'"),
        "nats" => format!("nats = '{}'\nlease = '{LEASE}'", server.url()),
        "http" => "http = ':0'".to_owned(),
        "http-token" | "drain-delay" => String::new(),
        "worker" => line.replace("9001", &free_ports(1)[0].to_string()),
        _ => line.to_owned(),
    };
    machine.write("/etc/nats-ring/worker.toml", &Vec::from_iter(settings.lines().map(localise)).join("\n"));

    machine.write("/opt/worker.py", include_str!("../../examples/workers/stateful.py"));
    machine.write("/etc/nats-ring/start-worker", "#!/bin/sh\nexec python3 /opt/worker.py\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_workers_keep_their_state_with_the_unit_and_the_settings_of_the_guide() {
    let server = NatsServer::start();
    let installation = Installation::unpack_for(WORKER_UNIT);
    let machines = [(); 3].map(|()| installation.machine());
    let start = |number: usize| {
        let name = format!("w{number}");
        install_worker(&machines[number], &name, &server);
        machines[number].start_node(&name, &installation.unit_command("ExecStart"))
    };
    let add = async |node: &NodeProcess| {
        let call = json!({ "key": "visits", "by": 2 });
        node.post_until_ok(&Http::new(), "/v1/call/add", &call, LIMIT).await.json()["count"].clone()
    };

    let nodes = [0, 1, 2].map(start);
    wait_for_three_replicas(&nodes[0]).await;
    assert_eq!(add(&nodes[0]).await, 2);

    for (node, machine) in nodes.iter().zip(&machines) {
        kill_process(first_process(node), Signal::KILL).unwrap();
        node.wait_exit(LIMIT).await;
        stdout_of(&mut machine.command(&installation.unit_command("ExecStopPost")));
    }

    let restarted = [0, 1, 2].map(start);
    wait_for_three_replicas(&restarted[1]).await;
    assert_eq!(add(&restarted[1]).await, 4);

    stop(&restarted[2]).await;
}
