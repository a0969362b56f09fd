//! The format of an export, which docs/guides/backup.md describes: JSON Lines with a header and a trailer.
//!
//! Later releases must read these files, so a field never changes its meaning. Older releases reject a field that they
//! do not know, so `export` needs a flag that omits it. `tests/vectors` has an example of each kind.
//!
//! - `reader` splits a file into records, and checks its `framing`.
//! - `entry` has the records of a cache, `state` those of a stateful ring, and `fields` what they share.

pub(super) mod entry;
pub(super) mod fields;
pub(super) mod framing;
pub(super) mod reader;
pub(super) mod state;
#[cfg(test)]
mod tests;
