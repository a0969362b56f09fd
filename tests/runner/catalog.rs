//! Builds the test programs, lists their tests, and decides which tests may share the machine.

use std::ffi::{OsStr, OsString};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::tiers::Tier;

/// Name prefixes of the tests that are exclusive although the rest of their program is not.
const EXCLUSIVE: &[&str] = &[
    "faults::drill::",
    "faults::edited_bucket::",
    "faults::moves::",
    "faults::partial_network::",
    "faults::rolling_upgrade::",
    "faults::slow_links::",
    "faults::suspended::",
    "processes::admission::",
    "processes::node_memory::",
    "processes::workers::exclusive::",
    "processes::workers::stateful::faults::",
    "processes::workers::stateful::streams::totals_are_exact",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Class {
    /// Needs no server. Runs at the lowest priority, so that it cannot make a lease expire in another test.
    Computing,
    /// Waits for servers and leases most of the time. Several run at once.
    Waiting,
    /// Measures or loads the machine. Runs beside no other test that uses servers.
    Exclusive,
}

/// A program that is not listed is exclusive, which is slow but always safe.
fn class_of(program: &str, name: &str) -> Class {
    if EXCLUSIVE.iter().any(|prefix| name.starts_with(prefix)) {
        return Class::Exclusive;
    }

    match program {
        "lib" | "doc" | "allocations" | "architecture" | "cache_memory" | "memory" | "model" | "released" | "sim" => {
            Class::Computing
        }
        "embedded" | "faults" | "processes" => Class::Waiting,
        _ => Class::Exclusive,
    }
}

pub struct Test {
    /// The program and the test, such as `processes::admin::<test>`.
    pub name: String,
    pub class: Class,
    arguments: Vec<OsString>,
}

impl Test {
    fn new(program: &str, test: &str, executable: OsString, arguments: &[&str]) -> Self {
        let arguments = std::iter::once(executable).chain(arguments.iter().map(OsString::from)).collect();
        let name = format!("{program}::{test}");
        let class = class_of(program, &name);

        Self { name, class, arguments }
    }

    pub fn command(&self) -> Command {
        let mut command = without_package_variables("nice");
        command.args(["-n", if self.class == Class::Computing { "19" } else { "0" }]).args(&self.arguments);
        command
    }
}

/// Builds the examples and the programs that have tests of this tier, and returns each program's name and path.
pub fn build(tier: Tier) -> Vec<(String, String)> {
    let mut build = cargo_test();
    build.args(["--no-run", "--message-format", "json-render-diagnostics"]);

    for program in program_names().into_iter().filter(|program| tier.has_tests_in(program)) {
        match program.as_str() {
            "lib" => build.arg("--lib"),
            name => build.args(["--test", name]),
        };
    }

    let mut programs: Vec<(String, String)> = stdout_of(build).lines().filter_map(test_program).collect();
    programs.sort();

    // `cargo test` would build named examples as tests.
    let mut examples = cargo(&["build", "--locked"]);
    examples.args(tier.examples()).args(features());
    stdout_of(examples);

    programs
}

/// The tests of these programs, of whichever tier. The documentation tests count as one test.
pub fn discover(programs: Vec<(String, String)>) -> Vec<Test> {
    let mut doc = cargo_test();
    doc.arg("--doc");

    let arguments: Vec<&str> = doc.get_args().filter_map(OsStr::to_str).collect();
    let mut tests = vec![Test::new("doc", "examples", doc.get_program().to_owned(), &arguments)];

    for (program, executable) in programs {
        let mut list = Command::new(&executable);
        list.args(["--list", "--format", "terse"]);

        for test in stdout_of(list).lines().filter_map(|line| line.strip_suffix(": test")) {
            tests.push(Test::new(&program, test, executable.clone().into(), &["--exact", test]));
        }
    }

    tests
}

/// The programs that plain `cargo test` runs.
fn program_names() -> Vec<String> {
    let metadata = stdout_of(cargo(&["metadata", "--locked", "--no-deps", "--format-version", "1"]));
    let metadata: Value = serde_json::from_str(&metadata).unwrap();
    let targets = metadata["packages"][0]["targets"].as_array().unwrap();

    targets.iter().filter(|target| target["test"] == true).filter_map(program_name).collect()
}

fn program_name(target: &Value) -> Option<String> {
    let name = if target["kind"][0] == "lib" { "lib" } else { target["name"].as_str()? };
    Some(name.to_owned())
}

/// The name and the path of a test program, from one of cargo's build messages.
fn test_program(message: &str) -> Option<(String, String)> {
    let message: Value = serde_json::from_str(message).ok()?;
    let executable = message["executable"].as_str()?;
    let name = program_name(&message["target"])?;

    (message["profile"]["test"] == true).then(|| (name, executable.to_owned()))
}

fn features() -> Vec<String> {
    std::env::var("TEST_FEATURES").unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

fn cargo_test() -> Command {
    let mut command = cargo(&["test", "--locked"]);
    command.args(features());
    command
}

fn cargo(arguments: &[&str]) -> Command {
    let mut command = without_package_variables(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(arguments);
    command
}

/// Cargo sets these variables for the runner. Some build scripts watch them, so a nested cargo would rebuild.
fn without_package_variables(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }

    command
}

fn stdout_of(mut command: Command) -> String {
    let output = command.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{command:?} failed: {}", output.status);
    String::from_utf8(output.stdout).unwrap()
}
