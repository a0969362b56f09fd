//! Carries the messages of a *refill*, in which an owner sends a handoff's target the entries that its replica lacks.
//!
//! The service decides their content; see `service::Refill`. They bypass the log, one at a time, so each names the
//! owner's last write at the time that it was made. Start at `owner`.

mod owner;
mod target;

pub(in crate::node) use owner::run_refill;
pub(in crate::node) use target::handle_refill;
