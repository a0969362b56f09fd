//! The ring's journal: a record of events and their causes, written by nodes started with
//! [`NodeBuilder::journal`](crate::NodeBuilder::journal).
//!
//! `query` defines the filters, and `reader` reads matching entries from the stream.

mod query;
mod reader;

pub use query::JournalQuery;
pub(crate) use query::{LIMIT_MAX, is_type};
pub(crate) use reader::timestamp;
pub use reader::{Journal, JournalEntry, JournalPage};
