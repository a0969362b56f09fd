//! A client's dependencies, and the lookup of its ring through them.

use std::sync::Arc;

use super::error::ClientError;
use crate::coord::{Meta, Store, StoreIdentity, read_meta};
use crate::rpc::Bus;
use crate::types::{Clock, RandomSource, RingName};

/// A client's dependencies, injected so that tests can use in-memory fakes.
#[derive(Clone)]
pub struct ClientParts {
    /// Name of the ring.
    pub ring: RingName,
    /// The ring's metadata store. The client only reads it.
    pub store: Arc<dyn Store>,
    /// Core NATS.
    pub bus: Arc<dyn Bus>,
    /// For deadlines.
    pub clock: Arc<dyn Clock>,
    /// Random number generator for jitter.
    pub chance: RandomSource,
}

/// The ring's metadata and the identity of the store that holds it.
pub(super) struct FoundRing {
    pub(super) meta: Meta,
    pub(super) identity: StoreIdentity,
}

impl ClientParts {
    /// Reads the ring's metadata. Returns `None` if the ring does not exist.
    pub(super) async fn find_ring(&self) -> Result<Option<FoundRing>, ClientError> {
        let store_error = |reason: String| ClientError::Store { ring: self.ring.clone(), reason };
        let identity = self.store.identity().await.map_err(|error| store_error(error.to_string()))?;
        let found = read_meta(&*self.store).await.map_err(|error| ClientError::from_read_meta(&self.ring, error))?;

        Ok(found.map(|(_, meta)| FoundRing { meta, identity }))
    }
}
