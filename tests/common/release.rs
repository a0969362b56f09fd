//! The programs of earlier releases, which `scripts/previous.sh` builds.
//!
//! A test that needs the program of release 0.X belongs in a module named `from_0_X`. The test runner selects tests by
//! that name.

use std::path::{Path, PathBuf};

/// A release in `tests/previous-version`.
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
