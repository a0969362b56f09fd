//! [`ConfigError`] and its messages.

use std::path::PathBuf;

use super::table::find_setting;
use crate::host::redact;

/// An invalid configuration. The message is one line that says what to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A value is outside its limits.
    #[error("{}", invalid_message(field, given, limit))]
    Invalid {
        /// Name of the setting: that of its flag and of its key in the file. Renamed settings keep their original
        /// names here: `keep`, `keep-every` and `watched`.
        field: &'static str,
        /// The rejected value.
        given: String,
        /// Description of the accepted values.
        limit: String,
    },
    /// Several authentication methods are set, or one is incomplete.
    #[error("invalid NATS credentials: {0}")]
    Credentials(&'static str),
    /// Only one of the client certificate and its key is set.
    #[error("incomplete NATS TLS settings: set both nats-cert and nats-key")]
    HalfCertificate,
    /// The context of `--context` cannot be used.
    #[error("cannot use context '{}': {reason}", name.escape_debug())]
    Context {
        /// The context's name.
        name: String,
        /// Why the context is unusable.
        reason: String,
    },
    /// The file of `--config` cannot be used.
    #[error("cannot use config file '{}': {reason}", redact::value(&file.to_string_lossy()))]
    File {
        /// The file's path.
        file: PathBuf,
        /// Why the file is unusable.
        reason: String,
    },
}

// A missing setting on which another, valid setting depends. `ConfigError` is released and exhaustive, so this kind is
// stored as the `limit` of `ConfigError::Invalid`.
pub(super) const REQUIRES_DATA_DIR: &str = "requires --data-dir";
pub(super) const REQUIRES_NEAR_CACHE: &str = "requires --near-cache, such as 64MiB";

impl ConfigError {
    pub(crate) fn invalid(field: &'static str, given: impl Into<String>, limit: impl Into<String>) -> Self {
        Self::Invalid { field, given: given.into(), limit: limit.into() }
    }
}

/// The message of [`ConfigError::Invalid`]. For a renamed setting, it gives both the new and the old name.
fn invalid_message(field: &str, given: &str, expected: &str) -> String {
    let renamed = find_setting(field).and_then(|setting| Some((setting.name, setting.old_name?)));
    let name = renamed.map_or_else(|| field.to_owned(), |(new, old)| format!("{new} (or {old})"));

    if [REQUIRES_DATA_DIR, REQUIRES_NEAR_CACHE].contains(&expected) {
        format!("{name} {expected}")
    } else {
        format!("invalid {name} '{given}': {expected}")
    }
}
