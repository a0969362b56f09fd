//! Checks grants as a service with background work uses them: two processes never hold a valid grant for one partition
//! at once.

use nats_ring::service::Grant;
use nats_ring::types::{Incarnation, PartitionId};

use super::{HashMap, Held, ensure};
use crate::history::ProcessId;

const ONE_GRANT: &str = "one grant of a partition holds at a time";
const ENDS_FIRST: &str = "a node's grants end before it releases its lease";

/// Issued grants that may still be valid.
#[derive(Default)]
pub(crate) struct Grants {
    given: HashMap<PartitionId, Vec<(ProcessId, Grant)>>,
    /// Metadata was lost, so the store may now hold a different ring.
    forgot: bool,
}

impl Grants {
    /// Drops the grants of a stopped process, which can no longer act on them.
    pub(crate) fn ended(&mut self, process: ProcessId) {
        self.given.values_mut().for_each(|known| known.retain(|(by, _)| *by != process));
    }

    /// Handles a rollback or recreation of the store.
    pub(crate) fn store_went_back(&mut self) {
        self.forgot = true;
    }

    /// Checks a node that sends the release of its lease. Another node may take over as soon as that is stored.
    pub(crate) fn lease_released(&self, incarnation: Incarnation) -> Held {
        let mut grants = self.given.values().flatten().map(|(_, grant)| grant);
        let has_valid_grant = grants.any(|grant| grant.token.incarnation == incarnation && grant.is_current());

        ensure(!has_valid_grant, ENDS_FIRST, || format!("incarnation {incarnation} still has a valid grant"))
    }

    /// Checks a new grant. Overlap is allowed only between different rings: a node that finds the bucket empty starts a
    /// new ring without waiting for the old one, and no sink accepts tokens from both.
    pub(crate) fn given(&mut self, process: ProcessId, grant: &Grant) -> Held {
        let known = self.given.entry(grant.partition).or_default();
        known.retain(|(by, grant)| *by != process && grant.is_current());

        let of_another = |other: &Grant| self.forgot && other.token.ring != grant.token.ring;
        let other = known.iter().find(|(_, other)| !of_another(other)).map(|(by, other)| (*by, other.epoch()));
        known.push((process, grant.clone()));

        ensure(other.is_none(), ONE_GRANT, || {
            let partition = grant.partition;
            let epoch = grant.epoch();
            format!("partition {partition}: {process:?} begins at epoch {epoch} while that of {other:?} holds")
        })
    }
}
