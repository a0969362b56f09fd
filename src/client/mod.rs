//! Routing without joining the ring: a [`RingClient`] tracks partition ownership and calls owners directly, as nodes
//! do.
//!
//! `ring_client` is the public handle, and `routing` the background task that keeps its routes up to date.

mod error;
mod parts;
mod ring_client;
mod routing;

pub use error::ClientError;
pub use ring_client::RingClient;

/// Exported as `internals::client`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::client::parts::ClientParts;
}
