//! [`ConfigError`] and its messages.

use std::path::PathBuf;

use crate::host::redact;

/// An invalid configuration. The message is one line that says what to change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A value is outside its limits.
    #[error("invalid {field} '{given}': {limit}")]
    Invalid {
        /// Name of the setting: that of its flag and of its key in the file.
        field: &'static str,
        /// The rejected value.
        given: String,
        /// Description of the accepted values.
        limit: String,
    },
    /// A setting depends on another one, which is missing.
    #[error("{field} requires {needed}")]
    Requires {
        /// Name of the setting that was given.
        field: &'static str,
        /// The flag to add.
        needed: &'static str,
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

impl ConfigError {
    pub(crate) fn invalid(field: &'static str, given: impl Into<String>, limit: impl Into<String>) -> Self {
        Self::Invalid { field, given: given.into(), limit: limit.into() }
    }
}
