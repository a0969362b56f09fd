//! Exports and imports. Their messages are encoded with postcard, so fields can only be appended.
//!
//! - An owner serves `export`, the first and last step of an `import`, and its `records`.
//! - A command uses the `client`. It takes a `cut` of a ring that has sends, and follows the `plan` of an import.

#[cfg(feature = "cli")]
pub(super) mod client;
#[cfg(feature = "cli")]
pub(super) mod cut;
pub(super) mod export;
pub(super) mod import;
#[cfg(feature = "cli")]
pub(super) mod plan;
pub(super) mod records;
#[cfg(all(feature = "cli", feature = "guard-switches"))]
pub(super) mod simulated;
