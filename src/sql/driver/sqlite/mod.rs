//! The SQLite driver. All calls block, and must run on a blocking thread.
//!
//! Start at `queries`. `batch` writes rows to the application's table, `columns` converts column values, and `errors`
//! classifies failures. `connections` opens the file and pools its connections.

mod batch;
mod columns;
mod connections;
mod errors;
mod queries;
#[cfg(test)]
mod tests;

pub(in crate::sql) use queries::Sqlite;
