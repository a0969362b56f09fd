//! The PostgreSQL driver.
//!
//! Start at `queries`. `batch` is the transaction that writes rows, `session` sends parameters, and `errors` classifies
//! failures. `url` translates libpq's connection parameters, `host` connects to one of the URL's hosts, and `failover`
//! chooses among them. `tls` verifies the server's certificate, with `host_name` for its name. `connection_guard` keeps
//! a connection with an abandoned query out of the pool.

mod batch;
mod connection_guard;
mod errors;
mod failover;
mod host;
mod host_name;
mod queries;
mod session;
mod tls;
mod url;

pub(in crate::sql) use queries::Postgres;
