//! The `drains` record, which orders the drains that operators request without `force`.
//!
//! An operator checks that the ring can spare a node in addition to those in the record. The node then writes the
//! extended record by compare-and-set, so of two checks that overlooked each other, one is repeated. The operator needs
//! no permission to write, and holds no lock that could outlive it. No watch follows the key.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::records::encode_body;
use super::store::{CasError, Revision, Store, StoreError};
use crate::types::NodeId;

pub(crate) const DRAINS_KEY: &str = "drains";

#[derive(Default, Serialize, Deserialize)]
struct DrainsRecord {
    nodes: Vec<NodeId>,
}

/// The incarnations whose drain has passed the safety check.
#[derive(Debug)]
pub(crate) struct ApprovedDrains {
    /// The revision at which the record was read.
    pub(crate) revision: Revision,
    pub(crate) nodes: Vec<NodeId>,
}

impl ApprovedDrains {
    /// The result may be stale, in which case [`Self::write`] fails. A malformed record counts as empty.
    pub(crate) async fn read(store: &dyn Store) -> Result<Self, StoreError> {
        let Some(entry) = store.get(DRAINS_KEY).await? else {
            return Ok(Self { revision: Revision::NONE, nodes: Vec::new() });
        };

        let DrainsRecord { nodes } = serde_json::from_slice(&entry.value.unwrap_or_default()).unwrap_or_default();
        Ok(Self { revision: entry.revision, nodes })
    }

    /// Stores the list, unless the record has changed since it was read.
    pub(crate) async fn write(self, store: &dyn Store, timeout: Duration) -> Result<(), CasError> {
        let value = encode_body(&DrainsRecord { nodes: self.nodes });
        store.cas(DRAINS_KEY, self.revision, value, timeout).await.map(drop)
    }
}
