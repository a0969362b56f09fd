//! Routing without joining the ring: a [`RingClient`] tracks partition ownership and calls owners directly, as nodes
//! do.
//!
//! `ring_client` is the public handle, and `follow` the background task that keeps its routes up to date.

mod follow;
mod ring_client;

pub use ring_client::{ClientError, ClientParts, RingClient};
