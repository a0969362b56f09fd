//! The cache as a service of the ring: `CacheService` joins the engine, the backing stores and the near cache.
//!
//! A response is sent only once the write that it depends on is replicated as its consistency level requires. Start at
//! `request`.
//!
//! - `CacheService`: `cache_service` (API, expiry), `request` (the request path), `preparation` (the waits before it),
//!   `ring_service` and `hooks` (the ring's callbacks).
//! - Background tasks: `publisher` (change feed), `repair` (anti-entropy) and `retention` (replicas keep what is read),
//!   with `comparison` as the owner's side of the last two.
//! - `refill` sends the target of a handoff the entries that it has evicted.
//! - `export` reads a replica's entries for `nats-ring restore`.

pub(super) mod cache_service;
mod comparison;
#[cfg(feature = "cli")]
pub(super) mod export;
mod hooks;
mod preparation;
pub(super) mod publisher;
mod refill;
pub(super) mod repair;
pub(super) mod request;
mod retention;
mod ring_service;
