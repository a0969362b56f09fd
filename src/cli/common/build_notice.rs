//! The warning that a debug build is slow.

pub(in crate::cli) const UNOPTIMISED: &str = "note: this is an unoptimised build, several times slower than a \
    release build; for the fast one, run 'cargo install --locked --path .' or 'cargo build --release'";

/// The line that `dev` and `bench` print in an unoptimised build, so that nobody judges performance by that build.
pub(in crate::cli) const BUILD_NOTICE: Option<&str> = if cfg!(debug_assertions) { Some(UNOPTIMISED) } else { None };
