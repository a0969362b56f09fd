//! The ring's journal: a record of events and their causes, written by nodes started with
//! [`NodeBuilder::journal`](crate::NodeBuilder::journal).
//!
//! `entry` defines an entry and `query` the filters, and `reader` reads matching entries from the stream.
//!
//! Programs read it with [`Ring::journal`](crate::Ring::journal). Start at `Journal`.

mod entry;
mod query;
mod reader;

pub use entry::JournalEntry;
#[cfg(feature = "cli")]
pub(crate) use entry::timestamp;
pub use query::JournalQuery;
#[cfg(feature = "http")]
pub(crate) use query::PAGE_ENTRIES_MAX;
pub(crate) use query::is_event_type;
pub(crate) use reader::Journal;
pub use reader::JournalPage;

/// Exported as `internals::journal`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::journal::reader::Journal;
}
