//! The ring's journal: what happened, and why. Nodes that are started with [`NodeBuilder::journal`](crate::NodeBuilder::journal) write it.
//!
//! `query` says which entries are wanted, `reader` finds them in the stream.

mod query;
mod reader;

pub use query::JournalQuery;
pub(crate) use query::{LIMIT_MAX, is_type};
pub(crate) use reader::timestamp;
pub use reader::{Journal, JournalEntry, JournalPage};
