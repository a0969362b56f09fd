//! Deprecated names, kept for programs written against earlier releases.

use super::{CliError, configure_allocator};

/// The old name of [`configure_allocator`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `configure_allocator`")]
pub fn give_freed_memory_back_at_once() {
    configure_allocator();
}

/// The old name of [`CliError`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `CliError`")]
pub type Failure = CliError;
