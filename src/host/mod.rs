//! Reads what the host provides: the container's resource limits, and the files that users name in settings.

pub(crate) mod container;
pub(crate) mod pem;
#[cfg(any(feature = "nkeys", feature = "cli"))]
pub(crate) mod text_file;
