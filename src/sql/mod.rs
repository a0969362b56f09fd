//! SQLite and PostgreSQL backing stores: cache misses are loaded from a table or query, and writes can be stored as
//! rows. Start at [`Database`].
//!
//! - `error`, `model`: the types that the other modules share.
//! - `rows`, `statements`: the SQL text.
//! - `sqlite`, `postgres`: the drivers. `engine` holds either of them.
//! - `change_listener`: evicts entries whose rows other programs change.
//! - `database`, `loader`, `writer`: the public handles.

mod change_listener;
mod database;
mod engine;
mod error;
mod loader;
mod model;
#[cfg(feature = "postgres")]
mod postgres;
mod rows;
#[cfg(feature = "sqlite")]
mod sqlite;
mod statements;
mod writer;

pub use database::Database;
pub use error::{CheckError, DatabaseError, InvalidIdentifier};
pub use loader::RowLoader;
pub use model::RefusedRow;
pub use rows::Rows;
pub use writer::RowWriter;

/// The former name of [`InvalidIdentifier`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `InvalidIdentifier`")]
pub use error::InvalidIdentifier as InvalidRows;
