//! Revokes the lease of a node whose process is known to have exited, so that failover need not wait for it to expire.

use std::time::Duration;

use super::records::{Key, Lease, LeaseState, Record};
use super::store::{CasError, Store, StoreError};
use crate::types::NodeId;

/// Number of tries to write the revocation. In-flight heartbeats of the exited process may still land, and each causes
/// a conflict.
const ATTEMPTS_MAX: u32 = 8;

/// Revokes the lease of exactly this incarnation. Returns `false` if the node has already left, was evicted, or has a
/// newer incarnation.
///
/// Call this only after observing that the process has exited, or that the incarnation has ended. A live incarnation
/// would keep acting as owner, giving its partitions two owners.
///
/// # Errors
/// [`StoreError`] if the store does not respond or rejects the write. The lease then expires normally.
pub async fn end_lease(store: &dyn Store, node: &NodeId, timeout: Duration) -> Result<bool, StoreError> {
    revoke_lease(store, node, timeout, &mut false).await
}

/// Like [`end_lease`], but sets `maybe_applied` if a write gets no response. If it is set and an error is returned, the
/// lease may or may not have been revoked.
pub(crate) async fn revoke_lease(
    store: &dyn Store,
    node: &NodeId,
    timeout: Duration,
    maybe_applied: &mut bool,
) -> Result<bool, StoreError> {
    let key = Key::Lease(node.node.clone());
    for _ in 0..ATTEMPTS_MAX {
        let Some(entry) = store.get_latest(&key.text()).await? else { return Ok(false) };
        let Some(Ok(Record::Lease(lease))) = entry.value.map(|value| Record::decode(&key, &value)) else {
            return Ok(false);
        };

        if lease.incarnation != node.incarnation || lease.state != LeaseState::Live {
            // An earlier write that got no response may have been applied.
            return Ok(*maybe_applied && lease.incarnation == node.incarnation && lease.state == LeaseState::Evicted);
        }

        let revoked = Record::Lease(Lease { state: LeaseState::Evicted, ..lease }).encode();
        match store.cas(&key.text(), entry.revision, revoked, timeout).await {
            Ok(_) => return Ok(true),
            Err(CasError::Conflict) => {}
            Err(CasError::Unknown(_)) => *maybe_applied = true,
            Err(error) => return Err(StoreError(error.to_string())),
        }
    }

    Err(StoreError(format!("the lease of {} changed {ATTEMPTS_MAX} times in a row", node.node)))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::coord::Revision;
    use crate::coord::mem::MemStore;
    use crate::types::{Incarnation, NodeName};

    const TIMEOUT: Duration = Duration::from_secs(1);

    #[tokio::test]
    async fn only_the_lease_of_the_given_incarnation_is_revoked() {
        let store = MemStore::new(1);
        let node_id =
            |start| NodeId { node: NodeName::new("a").unwrap(), incarnation: Incarnation { start, id: Uuid::nil() } };
        let write = async |start, expected| {
            let lease = Lease {
                incarnation: node_id(start).incarnation,
                state: LeaseState::Live,
                beat: 0,
                lease_ms: 9,
                resumed: None,
            };

            store.cas("lease.a", expected, Record::Lease(lease).encode(), TIMEOUT).await.unwrap()
        };

        assert_eq!(end_lease(&store, &node_id(1), TIMEOUT).await, Ok(false), "the node has no lease");
        write(2, Revision::NONE).await;
        assert_eq!(end_lease(&store, &node_id(1), TIMEOUT).await, Ok(false), "a newer incarnation holds the lease");
        assert_eq!(end_lease(&store, &node_id(2), TIMEOUT).await, Ok(true));

        let last = store.get("lease.a").await.unwrap().unwrap();
        let Record::Lease(lease) = Record::decode(&Key::Lease(node_id(2).node), &last.value.unwrap()).unwrap() else {
            panic!()
        };

        assert_eq!((lease.incarnation, lease.state), (node_id(2).incarnation, LeaseState::Evicted));
        assert_eq!(end_lease(&store, &node_id(2), TIMEOUT).await, Ok(false), "the lease is already revoked");
    }
}
