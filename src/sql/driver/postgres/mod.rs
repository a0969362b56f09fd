//! The PostgreSQL driver.
//!
//! Start at `driver`. `tls` verifies the server's certificate, and `connection_guard` keeps a connection with an
//! abandoned query out of the pool.

mod connection_guard;
mod driver;
mod tls;

pub(super) use driver::Postgres;
