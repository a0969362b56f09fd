//! The PostgreSQL driver.
//!
//! Start at `queries`. `tls` verifies the server's certificate, and `connection_guard` keeps a
//! connection with an abandoned query out of the pool.

mod connection_guard;
mod queries;
mod tls;

pub(in crate::sql) use queries::Postgres;
