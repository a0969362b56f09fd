//! Finds the programs that tests run. `nats-server` is required; tests that need the `nats` CLI are skipped
//! without it.

use std::env;
use std::path::{Path, PathBuf};

use super::skip::skip;

/// The `nats-ring` program that cargo built for this test.
pub const PROGRAM: &str = env!("CARGO_BIN_EXE_nats-ring");

/// The program of an example, which cargo builds along with the tests.
pub fn example(name: &str) -> PathBuf {
    Path::new(PROGRAM).with_file_name("examples").join(name)
}

/// For tests that can measure another build: `NATS_RING_PROGRAM`, else [`PROGRAM`].
pub fn selected_program() -> PathBuf {
    env::var_os("NATS_RING_PROGRAM").unwrap_or_else(|| PROGRAM.into()).into()
}

/// The project's root.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The server: `NATS_RING_NATS_SERVER`, else the one of `nats/install.sh`, else the one on PATH.
pub fn nats_server() -> PathBuf {
    find("nats-server", "NATS_RING_NATS_SERVER").unwrap_or_else(|| panic!("no nats-server: run nats/install.sh"))
}

/// The `nats` CLI. Skips the test if it is not installed.
pub fn nats_cli() -> PathBuf {
    find("nats", "NATS_RING_NATS_CLI").unwrap_or_else(|| skip("the nats CLI"))
}

fn find(program: &str, variable: &str) -> Option<PathBuf> {
    if let Some(named) = env::var_os(variable) {
        return Some(PathBuf::from(named));
    }

    let installed = root().join("nats/.bin").join(program);
    let on_path = env::var_os("PATH").unwrap_or_default();
    let on_path = env::split_paths(&on_path).map(|folder| folder.join(program)).collect::<Vec<_>>();

    [installed].into_iter().chain(on_path).find(|candidate| candidate.is_file())
}

/// Skips the test if it is not installed.
pub fn nginx() -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into(), root().join("target/tools/bin")]);
    let mut candidates = folders.map(|folder| folder.join("nginx"));

    candidates.find(|program| program.is_file()).unwrap_or_else(|| skip("nginx"))
}

/// The `node_modules` with openapi-typescript. Skips the test if it is not installed.
pub fn typescript_tools() -> PathBuf {
    let folder = root().join("target/clients/typescript/node_modules");

    if folder.is_dir() { folder } else { skip("openapi-typescript") }
}
