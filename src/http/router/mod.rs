//! Takes a request to its handler: the route table (`routes`), authentication (`auth`), and the request timeout and
//! panic handling (`guard`).
//!
//! Start at [`app`]. `dispatch` adds a fast path that skips the route table, but never authentication or the guard.

mod auth;
mod dispatch;
mod guard;
mod routes;

pub(crate) use auth::Access;
pub(crate) use dispatch::{App, AppSlot};
pub use routes::app;
