//! The program of the previous release, which `scripts/previous.sh` builds.
//!
//! `make test` does not build it, so `tests/runner/tiers.rs` must leave each test that starts it to `make checks`.

use std::path::{Path, PathBuf};

const COMMIT: &str = include_str!("../previous-version");

/// Skips the test if the program has not been built.
pub fn previous_program() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap();
    let program = target.join(format!("previous/nats-ring-{}", &COMMIT[..7]));

    if !program.is_file() {
        super::skip::skip("the previous release of nats-ring");
    }

    program
}
