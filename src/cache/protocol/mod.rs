//! The cache's commands and responses, and their encodings.
//!
//! Every front end decodes into the same `Command`. Nodes of different releases exchange these formats, so they may be
//! extended but not changed; golden tests check that. Start at `command`.
//!
//! - Commands: `command`, `table` (names and arguments), `summary` (replica comparison), `backup` (exports).
//! - Arguments: `fields` (which command takes which), `misnamed_fields` (other systems' names), `misspellings`.
//! - Encodings: `native` (between nodes), `json`, `keyed` (key in the subject), `plain` (parts of `json` for front ends).
//! - The change feed: `subjects`, `evictions`.
//! - The keys that have a database: `database_keys`.

pub(super) mod backup;
pub(crate) mod command;
#[cfg(feature = "cli")]
pub(super) mod database_keys;
pub(super) mod evictions;
pub(crate) mod fields;
pub(crate) mod json;
pub(super) mod keyed;
pub(crate) mod misnamed_fields;
pub(crate) mod misspellings;
pub(super) mod native;
#[cfg(feature = "http")]
pub(crate) mod plain;
pub(super) mod refill;
pub(super) mod subjects;
pub(super) mod summary;
pub(crate) mod table;
