//! Initialises the ring-wide settings that operators can change at run time.
//!
//! Only the node that creates the ring writes them to the bucket's `config` record. Other nodes log a warning if their
//! own settings differ, or if a cache's default puts their files at risk.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::view::IncarnationView;
use crate::coord::{CasError, Key, Record, Revision, RingConfig};
use crate::node::base::{InitialRingSettings, NodeParts};
use crate::ring::Machine;
use crate::types::{OnLoss, ReplicationSettings};

fn config_from(parts: &NodeParts) -> RingConfig {
    let InitialRingSettings { replicas, consistency, on_loss } = parts.created_with;

    let mut config = RingConfig::default();
    config.replicas = replicas;
    config.consistency = consistency.unwrap_or_default();
    config.on_loss = on_loss.unwrap_or_default();

    if has_state(parts) {
        consistency.into_iter().for_each(|level| config.choose_consistency(level));
        on_loss.into_iter().for_each(|policy| config.choose_on_loss(policy));
        config.succession.is_unused = parts.returning.keep.is_some();
    }

    config
}

/// Only stateful workers have a ring to themselves.
fn has_state(parts: &NodeParts) -> bool {
    parts.service.builtin_hooks().exclusive_kind.is_some()
}

/// Writes the initial `config`: `restored` after metadata loss, and otherwise this node's settings, if it has any. Must
/// precede the write of `meta`, so that a ring never exists without its settings.
///
/// # Errors
///
/// Fails if the record is not known to exist afterwards.
pub(super) async fn write(parts: &NodeParts, restored: Option<RingConfig>, timeout: Duration) -> Result<(), CasError> {
    let config = match restored {
        Some(restored) => restored,
        None if parts.created_with == InitialRingSettings::default() => return Ok(()),
        None => config_from(parts),
    };

    let value = Record::Config(Ok(config)).encode();
    match parts.store.cas(&Key::Config.text(), Revision::NONE, value, timeout).await {
        // On a conflict, another node wrote first and its settings apply.
        Ok(_) | Err(CasError::Conflict) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Whether `compare` could find anything to warn about.
pub(in crate::node) fn needs_comparison(parts: &NodeParts) -> bool {
    parts.created_with != InitialRingSettings::default() || risks_files(parts, &ReplicationSettings::default())
}

/// Whether a cache may start a partition empty beside this node's files, although the user has not asked for that.
fn risks_files(parts: &NodeParts, ring_settings: &ReplicationSettings) -> bool {
    let has_files = parts.returning.keep.is_some() && !has_state(parts);

    has_files && ring_settings.on_loss == OnLoss::Accept && parts.created_with.on_loss.is_none()
}

/// Waits for the ring's settings, and warns about any that differ from this node's or put its data at risk.
pub(in crate::node) async fn compare(parts: Arc<NodeParts>, mut view: watch::Receiver<IncarnationView>) {
    let seen = view.wait_for(|view| view.query(Machine::participation).has_metadata).await;
    let Ok(ring_settings) = seen.map(|view| view.query(Machine::replication_settings)) else { return };

    for SettingDifference { setting, ring, node } in differences(&parts.created_with, &ring_settings) {
        let command = parts.ring.command(format_args!("{setting} {node}"));
        tracing::warn!(
            "{setting} is a ring-wide setting: the ring uses {ring}, so this node's value {node} is ignored; run \
             `{command}` to change it for the whole ring"
        );
    }

    if risks_files(&parts, &ring_settings) {
        let command = parts.ring.command("on-loss wait");
        tracing::warn!(
            "this node has a data directory, but with on-loss accept, a partition starts empty if its nodes return \
             late; run `{command}`, or start the node with --on-loss accept to keep that"
        );
    }
}

/// A setting that differs between this node and the ring.
#[derive(Debug, PartialEq, Eq)]
struct SettingDifference {
    /// The setting's name, which is also the command that changes it.
    setting: &'static str,
    ring: String,
    node: String,
}

fn differences(node_settings: &InitialRingSettings, ring_settings: &ReplicationSettings) -> Vec<SettingDifference> {
    fn difference<T: PartialEq + ToString>(
        setting: &'static str,
        node: Option<T>,
        ring: &T,
    ) -> Option<SettingDifference> {
        let node = node.filter(|node| node != ring)?;
        Some(SettingDifference { setting, ring: ring.to_string(), node: node.to_string() })
    }

    [
        difference("replicas", node_settings.replicas, &ring_settings.replicas),
        difference("consistency", node_settings.consistency, &ring_settings.consistency),
        difference("on-loss", node_settings.on_loss, &ring_settings.on_loss),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Consistency, Factor};

    #[test]
    fn only_explicit_settings_that_differ_are_reported() {
        let ring_settings = ReplicationSettings { consistency: Consistency::Quorum, ..ReplicationSettings::default() };
        assert_eq!(differences(&InitialRingSettings::default(), &ring_settings), []);

        let node_settings = InitialRingSettings {
            replicas: Some(Factor::new(2).unwrap()),
            consistency: Some(Consistency::Quorum),
            on_loss: Some(OnLoss::Wait),
        };

        let reported: Vec<_> = differences(&node_settings, &ring_settings)
            .into_iter()
            .map(|found| (found.setting, found.ring, found.node))
            .collect();

        let text = |text: &str| text.to_owned();
        assert_eq!(reported, [("replicas", text("3"), text("2")), ("on-loss", text("accept"), text("wait"))]);
    }
}
