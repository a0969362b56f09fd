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

/// A release before the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Release {
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
}

impl Release {
    /// The release's program. Skips the test if it has not been built.
    pub fn program(self) -> PathBuf {
        let name = match self {
            Self::V0_1 => "previous/nats-ring-7d474df",
            Self::V0_2 => "previous/nats-ring-bffc309",
            Self::V0_3 => "previous/nats-ring-cc91e76",
            Self::V0_4 => "previous/nats-ring-b0e0416",
            Self::V0_5 => "previous/nats-ring-6eb1994",
            Self::V0_6 => "previous/nats-ring-ce2247e",
            Self::V0_7 => "previous/nats-ring-05c5d68",
        };

        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join(name);
        if !program.is_file() {
            super::skip::skip("the previous releases of nats-ring");
        }

        program
    }
}
