//! Tests of the stored format and of snapshots.

#![allow(clippy::unwrap_used)]

mod formats;
mod snapshots;
