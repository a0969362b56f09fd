//! Takes a request to its handler: the route table (`routes`), the checks of origin and host (`browser`),
//! authentication (`auth`, with the named tokens in `token_set` and the table in `route_rights`), and the request
//! timeout and panic handling (`guard`).
//!
//! Start at [`app`]. `dispatch` holds what the listener serves. The program adds `startup`, which responds while the
//! node starts, and `fast_path`, which skips the route table, but never the checks or the guard.

#[cfg(feature = "cli")]
mod auth;
mod browser;
mod dispatch;
#[cfg(feature = "cli")]
mod fast_path;
mod guard;
#[cfg(feature = "cli")]
mod route_rights;
pub(crate) mod routes;
#[cfg(feature = "cli")]
mod startup;
#[cfg(feature = "cli")]
mod token_set;

#[cfg(feature = "cli")]
pub(crate) use auth::{Access, Login};
pub use browser::{BrowserPolicy, BrowserPolicyError};
#[cfg(feature = "cli")]
pub(crate) use dispatch::App;
pub(crate) use dispatch::AppSlot;
pub(super) use guard::PROBE_PATHS;
pub use routes::app;
#[cfg(feature = "cli")]
pub(crate) use token_set::{NamedToken, TokenSet};
