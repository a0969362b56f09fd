//! Updates the `config` record by compare-and-set, retrying on conflict.

use std::time::Duration;

use super::bucket::RingBucket;
use super::bucket_view::BucketView;
use super::error::AdminError;
use super::level;
use super::overview::ineffective_pin_warning;
use super::types::{ConfigChange, ConfigView};
use crate::coord::{CasError, Key, Record, RingConfig};
use crate::types::{Consistency, Factor, NodeName, OUTCOME_UNKNOWN, OnLoss, PartitionId, ReadFrom};

/// Maximum number of compare-and-set attempts.
pub(super) const ATTEMPTS_MAX: u32 = 8;

/// A configuration change requested by an operator.
#[derive(Debug, Clone, Copy)]
pub(super) enum ConfigUpdate<'a> {
    Cordon(&'a NodeName),
    Uncordon(&'a NodeName),
    Pause,
    Resume,
    Pin(PartitionId, &'a NodeName),
    Unpin(PartitionId),
    Forget(&'a NodeName),
    /// The node is leaving for good.
    Shrink(&'a NodeName),
    Replicas(Factor),
    Consistency(Consistency),
    OnLoss(OnLoss),
    DefaultTtl {
        ttl: Option<Duration>,
        sliding: bool,
    },
    ReadFrom(ReadFrom),
}

impl ConfigUpdate<'_> {
    /// Rejects unknown nodes and partitions. An existing cordon or pin can always be removed, even if its node or
    /// partition is unknown.
    fn check(&self, view: &BucketView, config: &RingConfig) -> Result<(), AdminError> {
        let node = match self {
            Self::Cordon(node) | Self::Pin(_, node) => Some(*node),
            Self::Uncordon(node) if !config.cordoned.contains(*node) => Some(*node),
            _ => None,
        };

        let known = view.known_nodes();
        if let Some(node) = node.filter(|node| !known.contains(node)) {
            return Err(AdminError::UnknownNode { node: node.clone(), known });
        }

        if let Self::Replicas(replicas) = *self {
            level::check_replicas(view, config, replicas)?;
        }

        let partition = match self {
            Self::Pin(partition, _) => Some(*partition),
            Self::Unpin(partition) if !config.pins.contains_key(partition) => Some(*partition),
            _ => None,
        };

        let partitions = view.partitions();
        match partition.filter(|partition| !partitions.contains(*partition)) {
            Some(partition) => Err(AdminError::UnknownPartition { partition, partitions }),
            None => Ok(()),
        }
    }

    fn apply(&self, view: &BucketView, config: &mut RingConfig) {
        let has_state = view.meta.as_ref().is_some_and(|meta| meta.exclusive_kind.is_some());

        match *self {
            Self::Cordon(node) => _ = config.cordoned.insert(node.clone()),
            Self::Uncordon(node) => _ = config.cordoned.remove(node),
            Self::Pause => config.paused = true,
            Self::Resume => config.paused = false,
            Self::Pin(partition, node) => _ = config.pins.insert(partition, node.clone()),
            Self::Unpin(partition) => _ = config.pins.remove(&partition),
            Self::Forget(node) => {
                config.cordoned.remove(node);
                config.pins.retain(|_, pinned| pinned != node);
                config.succession.forget(node);
                level::lower_without(view, config, node);
            }
            Self::Shrink(node) => level::lower_without(view, config, node),
            // If the default already has this value, leave the field unset, so that no change is reported.
            Self::Replicas(replicas) if config.factor() == replicas => {}
            Self::Replicas(replicas) => config.replicas = Some(replicas),
            Self::Consistency(consistency) if has_state => config.choose_consistency(consistency),
            Self::OnLoss(on_loss) if has_state => config.choose_on_loss(on_loss),
            Self::Consistency(consistency) => config.consistency = consistency,
            Self::OnLoss(on_loss) => config.on_loss = on_loss,
            Self::ReadFrom(preference) => config.read_from = preference,
            Self::DefaultTtl { ttl, sliding } => {
                config.sliding = sliding;
                config.default_ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1));
            }
        }
    }

    /// Caveats for the operator about the change's effect.
    fn notes(&self, view: &BucketView, config: &RingConfig) -> Vec<String> {
        let mut notes = Vec::new();

        if let Self::Pin(partition, node) = *self {
            notes.extend(ineffective_pin_warning(view, partition, node));
        }

        if let Self::Forget(node) = *self {
            let earlier_ring = "the earlier ring is given up, and its nodes move their files aside when they join";

            notes.extend((view.rival() == Some(node)).then(|| earlier_ring.to_owned()));
            notes.extend(level::note_without(view, config, node));
        }

        if config.paused && matches!(self, Self::Uncordon(_) | Self::Unpin(_)) {
            notes.push("rebalancing is paused: this change moves no partitions until you resume".to_owned());
        }

        if matches!(self, Self::Replicas(_) | Self::Consistency(_)) {
            notes.extend(capacity_warnings(view, config));
        }

        let members = view.live_members();
        let mut not_draining = members.iter().filter(|member| !member.draining);
        if matches!(self, Self::Cordon(_)) && not_draining.all(|member| config.cordoned.contains(&member.id.node)) {
            notes.push(
                "every live node is cordoned: partitions without an owner are still assigned to these nodes".to_owned(),
            );
        }

        notes
    }
}

/// Applies a configuration change. Any failure after a write with no response is reported as an unknown outcome.
pub(super) async fn update_config(bucket: &RingBucket, update: ConfigUpdate<'_>) -> Result<ConfigChange, AdminError> {
    let mut maybe_applied = false;
    let result = write_config(bucket, update, &mut maybe_applied).await;
    result.map_err(|error| {
        if !maybe_applied {
            return error;
        }

        // A write without a response may have been applied, whatever failed after it.
        let retry_failure = match error {
            AdminError::Contended { .. } | AdminError::Timeout { .. } => String::new(),
            error => format!(" (the retry failed: {error})"),
        };

        let what = format!("{OUTCOME_UNKNOWN}: the ring's settings may have been changed{retry_failure}; the update");
        AdminError::Timeout { what, limit: bucket.timeout }
    })
}

/// Reads, modifies and writes the `config` record, retrying on conflict. Sets `maybe_applied` once a write has had no
/// response.
async fn write_config(
    bucket: &RingBucket,
    update: ConfigUpdate<'_>,
    maybe_applied: &mut bool,
) -> Result<ConfigChange, AdminError> {
    for _ in 0..ATTEMPTS_MAX {
        let view = bucket.read().await?;
        let current = editable_config(&view)?;
        update.check(&view, &current)?;

        let mut updated = current.clone();
        update.apply(&view, &mut updated);

        // If the value already matches after a write with no response, assume that this write made the change.
        let mut changed = *maybe_applied;

        if updated != current {
            let value = Record::Config(Ok(updated.clone())).encode();
            match bucket.store.cas(&Key::Config.text(), view.config_revision, value, bucket.timeout).await {
                Ok(_) => changed = true,
                Err(CasError::Conflict) => continue,
                Err(CasError::Unknown(_)) => {
                    *maybe_applied = true;
                    continue;
                }
                Err(error @ (CasError::Refused(_) | CasError::NotSent(_))) => {
                    return Err(AdminError::Store(error.to_string()));
                }
            }
        }

        let config = ConfigView::from(&updated);
        return Ok(ConfigChange { changed, config, notes: update.notes(&view, &updated) });
    }

    Err(AdminError::Contended { key: Key::Config.text(), tries: ATTEMPTS_MAX })
}

/// Warns if the members cannot provide the configured replication or consistency.
fn capacity_warnings(view: &BucketView, config: &RingConfig) -> Vec<String> {
    let members = view.live_members();
    let unsupported_node = members.iter().find(|member| !member.replicates).map(|member| &member.id.node);
    if let Some(unsupported_node) = unsupported_node {
        return vec![format!(
            "replication is off while '{unsupported_node}' runs a version or service that does not support it"
        )];
    }

    let node_count = members.iter().filter(|member| !member.draining).count();
    let factor = config.factor().get();
    let mut notes = Vec::new();

    if node_count < factor {
        notes.push(format!("too few nodes: partitions have {node_count} of {factor} replicas until more nodes join"));
    }

    let needed = config.consistency.replicas_needed(factor);
    if node_count < needed {
        let level = config.consistency;
        notes.push(format!(
            "{level} needs {needed} replicas but only {node_count} can be assigned: requests at this level are \
             rejected until more nodes join"
        ));
    }

    notes
}

/// The configuration to modify. It includes the fields that only other releases know, so that writing it back preserves
/// them.
fn editable_config(view: &BucketView) -> Result<RingConfig, AdminError> {
    match &view.config {
        Some(Ok(config)) => Ok(config.clone()),
        Some(Err(reason)) => Err(AdminError::Unreadable {
            key: Key::Config.text(),
            reason: format!(
                "{reason}; fix the value, or delete the key to restore the configuration of the current plan"
            ),
        }),
        None => Ok(view.effective_config()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::admin::Admin;
    use crate::coord::mem::{Fault, Faults, MemStore};
    use crate::coord::{Meta, Revision, Store};
    use crate::rpc::mem::MemSwitch;
    use crate::types::{Generation, KeyHash, PartitionCount, RingName};

    /// The error code of `pause` if its first write meets the fault `first` and all others `later`.
    async fn pause_error_code(first: Fault, later: Fault) -> &'static str {
        let store = MemStore::new(1);
        let partitions = PartitionCount::DEFAULT;
        let key_hash = KeyHash::default();
        let meta = Record::Meta(Meta::new(uuid::Uuid::nil(), Generation::new(1), partitions, key_hash));

        store.cas(&Key::Meta.text(), Revision::NONE, meta.encode(), Duration::from_secs(1)).await.unwrap();
        let bus = Arc::new(MemSwitch::new(1).bus());
        let admin = Admin::over(RingName::new("ring").unwrap(), Arc::new(store.clone()), bus).await.unwrap();

        store.script(Some(first));
        store.set_faults(Faults { cas: vec![(later, 1.0)], ..Faults::default() });
        admin.pause().await.unwrap_err().code()
    }

    #[tokio::test]
    async fn every_failure_after_a_write_without_a_response_is_an_unknown_outcome() {
        for later in [Fault::NotSent, Fault::Conflict, Fault::TimeoutLost] {
            assert_eq!(pause_error_code(Fault::TimeoutLate, later).await, "timeout", "{later:?}");
        }

        assert_eq!(pause_error_code(Fault::Conflict, Fault::NotSent).await, "store");
        assert_eq!(pause_error_code(Fault::Conflict, Fault::Conflict).await, "contended");
    }
}
