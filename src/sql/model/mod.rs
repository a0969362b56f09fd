//! The SQL text, and the types that the drivers and the public handles share. Nothing here does I/O.
//!
//! Keys and values are always bound parameters. Start at `rows`, which maps cache keys to rows.

mod error;
mod rejected;
mod rows;
pub(super) mod statements;
mod values;

pub use error::{CheckError, DatabaseError, InvalidIdentifier};
pub(super) use rejected::Escape;
pub(crate) use rejected::RejectedWrite;
pub use rows::Rows;
pub use values::RefusedRow;
pub(super) use values::{ColumnValue, RowChange, StoreFence};
