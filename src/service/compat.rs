//! Deprecated names, kept for programs written against earlier releases.

use super::{JournalBuffer, ReplicationState};

/// The name of [`JournalBuffer`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `JournalBuffer`")]
pub type Notes = JournalBuffer;

/// The name of [`ReplicationState`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicationState`")]
pub type Copies = ReplicationState;
