//! The SQLite and PostgreSQL drivers, each behind its feature.
//!
//! Both write a batch of rows in the same transaction that checks the writer's fencing token, so a former owner cannot
//! overwrite its successor's rows. Start at `engine`, which holds either driver.

mod engine;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "sqlite")]
mod sqlite;

pub(super) use engine::Engine;
#[cfg(feature = "postgres")]
pub(super) use postgres::Postgres;
#[cfg(feature = "sqlite")]
pub(super) use sqlite::Sqlite;
