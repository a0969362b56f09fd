//! Checks that no write began after its deadline.
//!
//! Versions order a partition's writes. A write was late if it was read with a higher version than that of a write
//! which was sent only after its deadline.

use std::collections::HashMap;
use std::time::Duration;

use super::ownership::Ownership;
use crate::history::{Action, Operation, Outcome, Value, Version, nanos};

/// The deadline of a request over HTTP, and the one that the plain NATS clients state.
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
const NATS_TIMEOUT: Duration = Duration::from_millis(2500);
/// Time for a request to leave its client on a busy machine.
const SLACK: Duration = Duration::from_millis(500);

/// Returns the violations. Skips writes that a fault of the servers or of the client's own link may have delayed.
pub fn check(operations: &[Operation], partitions: usize, owners: &Ownership) -> Vec<String> {
    let read_version = |operation: &Operation| match operation.outcome {
        Outcome::Ok { found } => found.zip(operation.version),
        _ => None,
    };
    let versions: HashMap<Value, Version> = operations.iter().filter_map(read_version).collect();

    let describe_if_late = |write: &Operation| {
        let Action::Set(value) = write.action else { return None };
        let Outcome::Unknown(_) = &write.outcome else { return None };

        let version = versions.get(&value)?;
        let timeout = if write.through == "nats" { NATS_TIMEOUT } else { HTTP_TIMEOUT };
        let overtook = |other: &&Operation| {
            matches!(other.action, Action::Set(_))
                && other.key % partitions == write.key % partitions
                && other.asked > write.asked + nanos(timeout + SLACK)
                && other.version.is_some_and(|other| other < *version)
        };

        let other = operations.iter().find(overtook)?;
        Some(format!("a write began after its deadline, as {version:?}: {write:?}, after {other:?}"))
    };
    operations.iter().filter(|write| owners.has_single_fault(write.asked)).filter_map(describe_if_late).collect()
}
