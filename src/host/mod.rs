//! Reads what the host provides: the container's resource limits, its open ports, and the files that users name in
//! settings. `redact` keeps the secrets in those settings out of messages, and `certificate` verifies TLS peers against
//! those files.

pub(crate) mod certificate;
pub(crate) mod container;
#[cfg(feature = "cli")]
pub(crate) mod listeners;
pub(crate) mod pem;
pub(crate) mod redact;
pub(crate) mod text_file;
