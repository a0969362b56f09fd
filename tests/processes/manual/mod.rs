//! Runs every `sh` block of the README and the manual as written, against real servers and the built program, and
//! compares the output with the `text` block that follows. CONTRIBUTING.md has the rules for writing examples.

mod page;
mod reader;
mod sandbox;

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::process::Command;

use page::{Example, Step, examples};
use reader::{DEV, Reader, number_after};
use sandbox::{STATUS_MARKER, STEP_LIMIT, Sandbox, TERMINAL};

use crate::cli::{PROGRAM, root};
use crate::common::documents::documents;
use crate::common::skip::skip;
use crate::eventually::eventually;

/// Declares one test per page.
macro_rules! pages {
    ($($name:ident: $path:literal,)*) => {
        const PAGES: &[&str] = &[$($path),*];

        mod examples_run_as_shown {
            $(#[tokio::test]
            async fn $name() {
                super::follow_page($path).await;
            })*
        }
    };
}

pages! {
    readme: "README.md",
    getting_started: "docs/getting-started.md",
    assistant: "docs/guides/assistant.md",
    auction: "docs/guides/auction.md",
    backup: "docs/guides/backup.md",
    databases: "docs/guides/databases.md",
    deploying: "docs/guides/deploying.md",
    first_consumer: "docs/guides/first-consumer.md",
    hot_keys: "docs/guides/hot-keys.md",
    invalidation: "docs/guides/invalidation.md",
    jobs: "docs/guides/jobs.md",
    locks: "docs/guides/locks.md",
    memory: "docs/guides/memory.md",
    monitoring: "docs/guides/monitoring.md",
    operating: "docs/guides/operating.md",
    own_service: "docs/guides/own-service.md",
    persistence: "docs/guides/persistence.md",
    production: "docs/guides/production.md",
    rate_limits: "docs/guides/rate-limits.md",
    security: "docs/guides/security.md",
    sessions: "docs/guides/sessions.md",
    sidecar: "docs/guides/sidecar.md",
    stateful_workers: "docs/guides/stateful-workers.md",
    streams: "docs/guides/streams.md",
    stampede_protection: "docs/guides/stampede-protection.md",
    troubleshooting: "docs/guides/troubleshooting.md",
    upgrading: "docs/guides/upgrading.md",
    watching: "docs/guides/watching.md",
    cli: "docs/reference/cli.md",
    commands: "docs/reference/commands.md",
    errors: "docs/reference/errors.md",
    guarantees: "docs/reference/guarantees.md",
    http: "docs/reference/http.md",
    stream_reference: "docs/reference/streams.md",
    metrics: "docs/reference/metrics.md",
    nats: "docs/reference/nats.md",
    settings: "docs/reference/settings.md",
}

fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap()
}

fn text_of(step: &Step) -> &str {
    let (Step::Script(text) | Step::Background(text)) = step;
    text
}

fn runs(example: &Example, program: &str) -> bool {
    let lines = example.steps.iter().flat_map(|step| text_of(step).lines());
    lines
        .flat_map(|line| line.split(['|', ';', '(', '&']))
        .any(|command| command.split_whitespace().next() == Some(program))
}

/// Follows a page from top to bottom. A page that starts no NATS server gets the three nodes of the README.
async fn follow_page(path: &str) {
    // The README's `make` commands have their own tests below.
    let mut examples: Vec<Example> = examples(&read(path)).into_iter().filter(|e| !runs(e, "make")).collect();
    assert!(!examples.is_empty(), "{path} has no examples");

    let ring = page::examples(&read("README.md")).into_iter().find(|example| runs(example, "nats-server")).unwrap();
    examples.retain(|example| *example != ring);

    let starts_dev = examples.iter().flat_map(|example| &example.steps).any(|step| text_of(step).starts_with(DEV));
    if !starts_dev && !examples.iter().any(|example| runs(example, "nats-server")) {
        examples.insert(0, ring);
    }

    let mut reader = Reader::new();

    if examples.iter().any(|example| runs(example, "nats")) {
        reader.sandbox.add_nats_cli();
    }

    if examples.iter().any(|example| runs(example, "npm")) {
        reader.sandbox.add_npm();
    }

    if examples.iter().any(|example| runs(example, "pip")) {
        reader.sandbox.add_pip();
    }

    if examples.iter().any(|example| runs(example, "go")) {
        reader.sandbox.add_go();
    }

    if examples.iter().any(|e| runs(e, "sqlite3")) && Command::new("sqlite3").arg("--version").output().is_err() {
        skip("sqlite3");
    }

    for example in &examples {
        reader.follow(example).await;
    }
}

/// Asserts that each block of the page in this language is part of the file.
fn assert_quotes(page: &str, language: &str, file: &str) {
    let unindented = |text: &str| Vec::from_iter(text.lines().map(str::trim_start)).join("\n");
    let page = read(page);
    let source = unindented(&read(file));

    let opening = format!("```{language}\n");
    assert!(page.contains(&opening));

    for rest in page.split(&opening).skip(1) {
        let (block, _) = rest.split_once("```").unwrap();
        assert!(source.contains(&unindented(block)), "{file} lacks:\n{block}");
    }
}

#[test]
fn the_tutorial_quotes_the_auctions_files() {
    for (language, file) in [("ts", "auction.ts"), ("js", "public/ring.js"), ("nginx", "nginx.conf")] {
        assert_quotes("docs/guides/auction.md", language, &format!("examples/auction/{file}"));
    }
}

#[test]
fn the_recipes_quote_their_worker() {
    assert_quotes("docs/guides/recipes.md", "python", "examples/workers/recipes.py");
}

#[test]
fn the_first_consumer_is_quoted_from_its_file() {
    assert_quotes("docs/guides/first-consumer.md", "python", "examples/workers/first_consumer.py");
}

#[test]
fn every_page_with_commands_has_a_test() {
    let mut with_commands = Vec::new();
    for path in documents() {
        let page = read(&path);
        for other in ["```bash", "```shell", "```console", "    $ ", " ```sh"] {
            assert!(!page.contains(other), "{path}: only ```sh blocks at the left margin are run; found {other:?}");
        }

        let examples = examples(&page);
        let untested = examples.iter().filter(|example| runs(example, "make")).flat_map(|example| &example.steps);
        for line in untested.flat_map(|step| text_of(step).lines()) {
            assert!(path == "README.md" && ["make run ", "make test "].iter().any(|c| line.starts_with(c)), "{line}");
        }

        if !examples.is_empty() {
            with_commands.push(path);
        }
    }

    let mut tested = PAGES.to_vec();
    tested.sort_unstable();
    assert_eq!(with_commands, tested);
}

#[tokio::test]
async fn make_run_starts_three_nodes_prints_commands_that_work_and_stops_on_ctrl_c() {
    let mut sandbox = Sandbox::new();
    let nats = sandbox.ports().get(4222);
    let mut make = Command::new("make");
    make.arg("run").current_dir(root()).env("BINARY", PROGRAM);
    make.env("DEV_FLAGS", format!("--nats-port {nats} --http-from 0")).env("RUN_DIR", sandbox.path().join("run"));
    // The installer links to the server on PATH, which here is a shim that is removed when the test ends.
    let installed = sandbox.path().join("installed");
    make.arg(format!("INSTALL=nats/install.sh --into '{}'", installed.display()));
    sandbox.start_command("make run", make, "make");
    let log = eventually(STEP_LIMIT, "make run prints commands to try", || async {
        let log = sandbox.log("make");
        if log.contains("Press Ctrl-C to stop the ring") { Ok(log) } else { Err(log) }
    })
    .await;
    assert!(!installed.join("nats").exists(), "the optional nats CLI must not delay the start:\n{log}");
    for line in log.lines().map(str::trim).filter(|line| line.starts_with("curl ") || line.contains("nats-ring status"))
    {
        sandbox.run(line).await;
    }
    let output = sandbox.log(TERMINAL);
    assert_eq!(output.matches(&format!("{STATUS_MARKER}200]")).count(), 3, "{output}");
    assert!(output.contains("64 of 64"), "{output}");
    assert!(output.contains("\"found\":true") && output.contains("\"Alice\""), "{output}");
    let http: Vec<u16> = log.lines().filter_map(|line| number_after(line, "ready on http://127.0.0.1:")).collect();
    assert_eq!(http.len(), 3, "{log}");

    sandbox.interrupt("make run");
    sandbox.wait_for_exit("make run").await;
    assert!(sandbox.log("make").contains("ring stopped"));
    for port in http.into_iter().chain([nats]) {
        assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "port {port} is still open");
    }
}

fn stdout_of(command: &mut Command) -> String {
    let output = command.current_dir(root()).output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// The commands that a make target would run.
fn plan(target: &str) -> String {
    stdout_of(Command::new("make").args(["-n", target, "CARGO=cargo"]))
}

/// `make test` runs this test, so only its plan can be checked.
#[test]
fn make_test_installs_its_tools_and_is_run_by_ci() {
    let test = plan("test");
    for step in ["nats/install.sh", "--test runner"] {
        assert!(test.contains(step), "make test does not run {step}:\n{test}");
    }

    assert!(read(".ci/run").lines().any(|line| line.starts_with("make test")));
}

/// Cargo compiles the library again if the wrapper, the profile or a feature of any dependency differs.
#[test]
fn make_test_reuses_the_library_that_make_run_built() {
    let run = plan("run");
    let build = run.lines().find_map(|line| line.strip_prefix("MAKEFLAGS= ")).unwrap();
    let (environment, features) = build.split_once(" cargo build --locked --bin nats-ring ").unwrap();

    let test = plan("test");
    assert!(test.contains(&format!("{environment} cargo test --locked {features} --test runner")), "{test}");

    let packages = |edges: &str| -> BTreeSet<String> {
        let mut tree = Command::new(env!("CARGO"));
        tree.args(["tree", "--locked", "--prefix", "none", "--format", "{p} {f}", "--edges", edges]);

        let listing = stdout_of(tree.args(features.split_whitespace()));
        listing.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
    };

    let of_tests = packages("normal,build,dev");
    let changed: Vec<String> = packages("normal,build").difference(&of_tests).cloned().collect();
    assert!(changed.is_empty(), "a dev-dependency adds features; enable them under [dependencies] too: {changed:#?}");
}
