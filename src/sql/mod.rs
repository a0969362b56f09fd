//! SQLite and PostgreSQL backing stores: cache misses are loaded from a table or query, and writes can be stored as
//! rows. Start at [`Database`].
//!
//! - `model`: the SQL text and the shared types.
//! - `driver`: runs the statements on SQLite or PostgreSQL.
//! - `change_listener`: evicts entries whose rows other programs change.
//! - `database`, `loader`, `writer`: the public handles.

mod change_listener;
mod database;
mod driver;
mod loader;
mod model;
mod writer;

pub use database::Database;
pub use loader::RowLoader;
#[cfg(feature = "cli")]
pub(crate) use model::RejectedWrite;
pub use model::{CheckError, DatabaseError, InvalidIdentifier, RefusedRow, Rows};
pub use writer::RowWriter;
