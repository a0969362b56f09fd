//! Takes a request to its handler: the route table (`routes`), authentication (`auth`), and the request timeout and
//! panic handling (`guard`).
//!
//! Start at [`app`]. `dispatch` holds what the listener serves. The program adds `startup`, which responds while the
//! node starts, and `fast_path`, which skips the route table, but never authentication or the guard.

#[cfg(feature = "cli")]
mod auth;
mod dispatch;
#[cfg(feature = "cli")]
mod fast_path;
mod guard;
mod routes;
#[cfg(feature = "cli")]
mod startup;

#[cfg(feature = "cli")]
pub(crate) use auth::Access;
#[cfg(feature = "cli")]
pub(crate) use dispatch::App;
pub(crate) use dispatch::AppSlot;
pub(super) use guard::PROBE_PATHS;
pub use routes::app;
