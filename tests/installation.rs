//! The crate installs outside the checkout, from its package and from a git URL, and the installed program works.
//!
//! Each test compiles all dependencies, so `make test` leaves them out: `make test-install` runs them.
#![allow(clippy::unwrap_used)]

mod common;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use common::cli::root;
use common::nats_server::NatsServer;
use common::node::NodeProcess;

const READY_LIMIT: Duration = Duration::from_secs(60);

fn stdout_of(command: &mut Command) -> String {
    let output = command.stderr(std::process::Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{command:?} failed: {}", output.status);
    String::from_utf8(output.stdout).unwrap()
}

/// Runs in `folder`, so that the checkout's cargo settings do not apply.
fn install(folder: &Path, arguments: &[&str]) -> PathBuf {
    let mut command = Command::new(env!("CARGO"));
    command.current_dir(folder).arg("install").args(arguments).arg("--root").arg(folder);
    command.env_remove("RUSTC_WORKSPACE_WRAPPER");

    let output = command.output().unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} failed: {log}");

    // Without --locked, a newer dependency can deprecate an item that the crate uses.
    assert!(!log.contains("use of deprecated"), "{log}");

    folder.join("bin/nats-ring")
}

async fn assert_stores_and_returns_a_value(program: &Path) {
    let server = NatsServer::start();
    let run = |arguments: &[&str]| {
        let mut command = Command::new(program);
        command.args(arguments).args(["--nats", &server.url()]);
        command
    };

    let node = NodeProcess::spawn_command("node-1", run(&["--node", "node-1", "--http", ":0"]));
    node.wait_ready(READY_LIMIT).await;
    stdout_of(&mut run(&["set", "greeting", "hello"]));
    assert_eq!(stdout_of(&mut run(&["get", "greeting"])).trim_end(), "hello");
}

#[tokio::test]
async fn the_package_installs_a_working_program() {
    // jemalloc builds under a path with a space only with the package's `.cargo/config.toml`.
    let folder = tempfile::Builder::new().prefix("with space").tempdir().unwrap();
    let mut package = Command::new(env!("CARGO"));
    package.current_dir(root()).args(["package", "--no-verify", "--allow-dirty", "--target-dir"]).arg(folder.path());
    stdout_of(&mut package);

    let name = concat!("nats-ring-", env!("CARGO_PKG_VERSION"));
    stdout_of(Command::new("tar").current_dir(folder.path()).arg("-xzf").arg(format!("package/{name}.crate")));

    let program = install(folder.path(), &["--path", name]);
    assert_stores_and_returns_a_value(&program).await;
}

/// Installs the last commit, not the work tree. Unoptimised, because the other test covers the release profile.
#[tokio::test]
async fn a_git_url_installs_a_working_program() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("file://{}", root().display());
    assert_stores_and_returns_a_value(&install(folder.path(), &["--git", &url, "--locked", "--debug"])).await;
}
