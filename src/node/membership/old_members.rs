//! Keeps a starting node out of a ring in which a member of an unsupported release is running.
//!
//! Records alone cannot tell, because a member that crashed with the rest of its ring leaves a live lease behind. Only
//! a renewal proves that the member runs, so the node waits for one for as long as the lease lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use super::meta::MetaError;
use crate::coord::{Key, Lease, LeaseState, Record, Store, WatchScope, read_records};
use crate::types::NodeName;

/// A running member renews its lease this many times per lease duration.
const CHECKS_PER_LEASE: u32 = 6;

#[derive(PartialEq)]
struct OldMember {
    release: String,
    lease: Lease,
}

/// Returns at once unless an old member has a live lease.
pub(in crate::node) async fn ensure_none_runs(store: &dyn Store) -> Result<(), MetaError> {
    let at_first = read_old_members(store).await?;
    let Some(lease_ms) = at_first.values().map(|member| member.lease.lease_ms).max() else { return Ok(()) };

    tracing::info!(nodes = at_first.len(), "checking that the members of an older release have stopped");

    for _ in 0..CHECKS_PER_LEASE {
        tokio::time::sleep(Duration::from_millis(lease_ms) / CHECKS_PER_LEASE).await;

        let members = read_old_members(store).await?;
        let renewed = members.into_iter().find(|(node, member)| at_first.get(node) != Some(member));

        if let Some((node, member)) = renewed {
            return Err(MetaError::OldMember { node, release: member.release });
        }
    }

    Ok(())
}

/// The members that are too old, and whose leases have not ended.
async fn read_old_members(store: &dyn Store) -> Result<BTreeMap<NodeName, OldMember>, MetaError> {
    let mut records = BTreeMap::new();
    let mut members = BTreeMap::new();

    for update in read_records(store, WatchScope::Members).await? {
        if let (Key::Member(node), Record::Member(member)) = (update.key, update.record)
            && member.facts.is_too_old()
        {
            records.insert(node, member);
        }
    }

    if records.is_empty() {
        return Ok(members);
    }

    for update in read_records(store, WatchScope::AllLeases).await? {
        if let (Key::Lease(node), Record::Lease(lease)) = (update.key, update.record)
            && let Some(member) = records.remove(&node)
            && lease.state == LeaseState::Live
            && lease.incarnation == member.incarnation
        {
            members.insert(node, OldMember { release: member.facts.release, lease });
        }
    }

    Ok(members)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tokio::time::Instant;
    use uuid::Uuid;

    use super::*;
    use crate::coord::Revision;
    use crate::coord::mem::MemStore;

    const LEASE: Duration = Duration::from_secs(3);

    async fn put(store: &MemStore, key: &str, value: Value) {
        let revision = store.get(key).await.unwrap().map_or(Revision::NONE, |entry| entry.revision);

        store.cas(key, revision, value.to_string().into(), LEASE).await.unwrap();
    }

    async fn put_lease(store: &MemStore, start: u64, state: &str, beat: u64) {
        let incarnation = json!({ "start": start, "id": Uuid::nil() });
        let lease = json!({ "format": 1, "incarnation": incarnation, "state": state, "beat": beat, "lease_ms": 3000 });

        put(store, "lease.old", lease).await;
    }

    /// The outcome beside a member of this version, whose lease is in `state` and belongs to the incarnation `start`.
    #[allow(clippy::disallowed_methods)] // The clock is paused.
    async fn check_beside(version: &str, start: u64, state: &str, is_renewed: bool) -> (Option<String>, Duration) {
        let store = MemStore::new(1);
        let member = json!({
            "format": 1, "incarnation": { "start": 1, "id": Uuid::nil() }, "since": 1, "state": "active",
            "zone": null, "weight": 1, "http": null, "version": version, "excluded": [],
        });

        put(&store, "member.old", member).await;
        put_lease(&store, start, state, 0).await;

        let renew = async {
            for beat in 1..=10 {
                tokio::time::sleep(LEASE / 2).await;
                put_lease(&store, start, state, if is_renewed { beat } else { 0 }).await;
            }
        };

        let started_at = Instant::now();
        let outcome = tokio::select! {
            outcome = ensure_none_runs(&store) => outcome,
            () = renew => panic!("the check took five leases"),
        };

        (outcome.err().map(|error| error.to_string()), started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_member_of_an_old_release_is_named_with_the_way_to_upgrade() {
        let (error, _) = check_beside("0.7.0+tags.wal", 1, "live", true).await;
        let error = error.unwrap();

        assert!(error.contains("'old' runs release 0.7.0"), "{error}");
        // No advice to stop the node, which may have the last replica.
        assert!(error.ends_with("upgrade that node to 0.8 first"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_crashed_member_of_an_old_release_costs_one_lease() {
        assert_eq!(check_beside("0.7.0+tags.wal", 1, "live", false).await, (None, LEASE));
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_is_supported_or_has_stopped_or_is_restarting_costs_no_time() {
        assert_eq!(check_beside("0.8.0+tags.wal", 1, "live", true).await, (None, Duration::ZERO));
        assert_eq!(check_beside("0.1.0", 1, "left", false).await, (None, Duration::ZERO));
        assert_eq!(check_beside("0.1.0", 1, "evicted", false).await, (None, Duration::ZERO));
        assert_eq!(check_beside("0.1.0", 2, "live", true).await, (None, Duration::ZERO));
    }
}
