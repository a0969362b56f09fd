//! Ends a test that cannot run because a tool is missing.
//!
//! Rust's test harness cannot skip a test at run time, so the test panics with a marker. `make test` recognises the
//! marker and reports the test as skipped; plain `cargo test` reports a failure. Neither reports a pass.

/// Starts the line that names the missing tool.
pub const MARKER: &str = "test skipped, missing tool: ";

/// Skips the running test because `tool` is not installed.
pub fn skip(tool: &str) -> ! {
    panic!("{MARKER}{tool}\n`make test-tools` installs all tools that the tests use");
}
