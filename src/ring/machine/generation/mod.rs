//! Starts a new generation after metadata loss.
//!
//! `restore` writes back the records that this node remembers, and never overwrites a newer one. `fencing` delays the
//! first plan until the previous generation's in-sync sets can no longer be serving. Start at `restore::advance`.

pub(super) mod fencing;
pub(super) mod restore;
