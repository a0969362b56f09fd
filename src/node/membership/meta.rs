//! Creates or validates the ring's `meta` record, and starts a new generation after metadata loss. The record holds the
//! ring's random ID (`nonce`), generation, partition count, key hash and any exclusive kind of service.
//!
//! To *agree* on `meta` is to read it, or write it by compare-and-set and read it back, until the store holds one that
//! this node accepts. All nodes therefore end up with the same one. Start at `agree`.

use std::time::Duration;

use super::{identity, initial_config, replaced_ring, rivalry};
use crate::coord::{
    CasError, Key, Lease, LeaseState, Meta, OLDEST_PEER_RELEASE, Position, ReadMetaError, Record, Revision, RingConfig,
    StoreIdentity, WatchScope, describe_dispute, read_leases, read_meta, read_records,
};
use crate::node::base::{NodeParts, RingShape};
use crate::node::persistence::{RingFile, WallClocks, last_ring, other_node_with_files};
use crate::ring::MetadataBackup;
use crate::types::guard::{self, Guard};
use crate::types::{Epoch, Generation, NodeId, NodeName, RingName, Time};

const TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const OTHER_KIND_HINT: &str = "stateful workers (--state) cannot share a ring with any other service; start this node \
     like the others, or choose another ring with --platform";
const OTHER_KIND_IN_FILES_HINT: &str = "the data directory is from that ring, and stateful workers (--state) cannot \
     share files with any other service; start this node as before, or choose another --data-dir";

/// The ring and store that a node has agreed to join.
pub(in crate::node) struct AgreedMeta {
    pub(in crate::node) shape: RingShape,
    /// See [`Meta::first_epoch`].
    pub(in crate::node) first_epoch: Option<Epoch>,
    /// See [`Meta::previous_lease`].
    pub(in crate::node) previous_lease: Duration,
    /// Identifies this instance of the store.
    pub(in crate::node) identity: StoreIdentity,
    /// The highest revision seen. A store whose latest revision is lower was rolled back.
    pub(in crate::node) position: Position,
    /// Incarnations that ran on a rolled-back store before this generation. Their data and records must be dropped.
    pub(in crate::node) voided: Vec<NodeId>,
    /// The ring was resumed without the state in this node's files, and an operator has given that up.
    pub(in crate::node) has_abandoned_files: bool,
}

/// Why a node cannot join the ring: a problem with the ring's metadata.
///
/// ```no_run
/// use nats_ring::node::MetaError;
/// use nats_ring::{NodeError, StartError};
///
/// # async fn example(node: nats_ring::NodeBuilder, service: std::sync::Arc<dyn nats_ring::Service>) {
/// let started = node.start(service).await;
/// if let Err(StartError::Node(NodeError::Meta(MetaError::Disagrees { what, ring, .. }))) = started {
///     eprintln!("set {what} to {ring}");
/// }
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The ring was created with a different setting.
    #[error("this ring was created with {what} = {ring}, this node is set to {what} = {node}: {hint}")]
    Disagrees {
        /// The setting: `partitions`, `key hash` or `service kind`.
        what: &'static str,
        /// The ring's value.
        ring: String,
        /// This node's value.
        node: String,
        /// How to fix the mismatch.
        hint: &'static str,
    },
    /// A running member's release is too old to share a ring with this one.
    #[error(
        "node '{node}' runs release {release}, which cannot share a ring with this release: upgrade that node to \
         {major}.{minor} first",
        major = OLDEST_PEER_RELEASE.0,
        minor = OLDEST_PEER_RELEASE.1
    )]
    OldMember {
        /// The member.
        node: NodeName,
        /// Its version.
        release: String,
    },
    /// NATS has no such ring, and a new one would be empty beside the state that another node name has saved.
    #[error(
        "NATS does not have this ring, but the data directory has its files under the name '{node}': start that node \
         (--node {node}), or to begin an empty ring, delete those files or choose another --data-dir"
    )]
    FilesOfOtherNode {
        /// The name with the most data.
        node: NodeName,
    },
    /// NATS has lost the ring, which has continued without the state in the files of a node that returns now.
    #[error("the ring serves nothing until you choose: {}", ring.add_to_commands(&describe_dispute(node)))]
    TwoRings {
        /// The ring's name.
        ring: RingName,
        /// The first node that has returned.
        node: NodeName,
    },
    /// This release cannot read the ring's `meta` record.
    #[error("{0}")]
    Unreadable(String),
    /// The store did not respond. A retry may succeed.
    #[error("cannot use the ring's bucket: {0}")]
    Store(String),
    /// The store rejected the operation permanently.
    #[error("cannot use the ring's bucket: {0}")]
    Refused(String),
}

impl MetaError {
    /// The setting that [`MetaError::Disagrees`] names if the ring is for another kind of service.
    pub(crate) const SERVICE_KIND: &str = "service kind";
}

impl From<ReadMetaError> for MetaError {
    fn from(error: ReadMetaError) -> Self {
        match error {
            ReadMetaError::Unreadable(reason) => Self::Unreadable(reason),
            ReadMetaError::Store(reason) => Self::Store(reason),
        }
    }
}

/// A node's own record of its ring, used to recover from metadata loss.
#[derive(Debug, Clone)]
pub(in crate::node) struct KnownRing {
    pub(in crate::node) shape: RingShape,
    /// The last ring configuration seen, if any.
    pub(in crate::node) config: Option<RingConfig>,
    /// Number of members that the ring had. Zero if this record came from a previous process's files.
    pub(in crate::node) members: usize,
    /// The ring's metadata as this node last saw it.
    pub(in crate::node) saved: MetadataBackup,
    /// When this node's lease was last acknowledged. `None` if this record came from a previous process's files.
    pub(in crate::node) last_renewal: Option<Time>,
    /// The longest lease among the ring's nodes.
    pub(in crate::node) longest_lease: Duration,
}

/// Agrees on `meta` at process start, taking the saved ring file into account.
pub(in crate::node) async fn agree_at_startup(
    parts: &NodeParts,
    ring_file: Option<&RingFile>,
) -> Result<AgreedMeta, MetaError> {
    let Some(ring_file) = ring_file else { return agree(parts, None).await };

    check_kind(parts, ring_file.exclusive_kind.as_deref(), OTHER_KIND_IN_FILES_HINT)?;

    let config = ring_file.backup.config.clone();
    let known = KnownRing {
        shape: check_settings(parts, &ring_file.meta)?,
        config,
        members: 0,
        saved: ring_file.backup.clone(),
        last_renewal: None,
        longest_lease: ring_file.backup.longest_lease(),
    };

    let agreed = agree(parts, Some(&known)).await?;
    if agreed.shape != known.shape || agreed.has_abandoned_files {
        return Ok(agreed);
    }

    // The store may have been rolled back while no node was running. Its latest revision is then below the saved one,
    // unless joining nodes have since written enough to reach it. So compare the claims too.
    let records = read_records(&*parts.store, WatchScope::Ring).await?;
    let leases = read_records(&*parts.store, WatchScope::AllLeases).await?;
    let mut members = Vec::new();

    if let Some(membership) = &ring_file.previous_membership {
        members.extend(membership.members.iter().cloned());
        members.push(NodeId { node: parts.node.clone(), incarnation: membership.was });
    }

    let strangers = replaced_ring::young_strangers(&leases, &members, parts.timing.set_ends_after());

    // Without strangers, nothing needs to be voided, and the first watch compares the revisions.
    let is_behind = records.iter().chain(&leases).all(|update| update.revision < ring_file.highest_revision);
    let is_ahead = ring_file.backup.is_ahead_of(records.clone(), known.shape.generation);
    let mut resumes = (is_behind && !strangers.is_empty()) || is_ahead;

    let generation = known.shape.generation;
    let may_have_forked = ring_file.exclusive_kind.is_some() && (is_behind || is_ahead);
    let saved_at = ring_file.written_at.map(WallClocks::server_time);

    let has_forked = may_have_forked
        && (rivalry::is_fork_on_record(&known, &records)
            || rivalry::have_strangers_served(parts, &records, &members, saved_at).await?);

    if has_forked || rivalry::is_rival(parts, generation, &records) {
        resumes = rivalry::contest(parts, generation, &known, true).await?;

        if !resumes {
            return Ok(AgreedMeta { has_abandoned_files: true, ..agreed });
        }
    }

    if resumes {
        tracing::warn!(
            "the ring's metadata in NATS is older than this node's data directory; resuming under the next generation"
        );

        // With `last_renewal` set, `should_restore` replaces the stored `meta` of this same ring.
        let known = KnownRing { last_renewal: Some(parts.clock.now()), ..known };
        return agree_voiding(parts, Some(&known), &strangers).await;
    }

    agreed.position.saw(ring_file.highest_revision);
    Ok(agreed)
}

/// Reads or creates `meta`, and checks it against this node's settings. `known` is the ring as it was before metadata
/// loss; if that ring is restored, it gets a later generation.
pub(in crate::node) async fn agree(parts: &NodeParts, known: Option<&KnownRing>) -> Result<AgreedMeta, MetaError> {
    agree_voiding(parts, known, &[]).await
}

/// Like `agree`. If this node starts the next generation, it voids the records of the `voided` incarnations.
async fn agree_voiding(
    parts: &NodeParts,
    known: Option<&KnownRing>,
    voided: &[NodeId],
) -> Result<AgreedMeta, MetaError> {
    loop {
        let store = &*parts.store;
        let stored = read_meta(store).await?;
        let stored_kind = stored.as_ref().and_then(|(_, meta)| meta.exclusive_kind.as_deref());

        // Not even an older ring may replace one of an exclusive kind, whose state exists nowhere else.
        if stored_kind.is_some() {
            check_kind(parts, stored_kind, OTHER_KIND_HINT)?;
        }

        let mut proposed = match &stored {
            Some((revision, meta)) => match known {
                Some(known) if should_restore(parts, known, meta).await? => {
                    next_generation(&known.shape, known.longest_lease)
                }
                _ => {
                    check_kind(parts, stored_kind, OTHER_KIND_HINT)?;

                    let shape = check_settings(parts, meta)?;
                    let identity = store.identity().await.map_err(|error| MetaError::Store(error.to_string()))?;
                    let position = Position::default();

                    position.saw(*revision);

                    let has_abandoned_files = match known {
                        Some(known) => rivalry::are_files_abandoned(parts, known, meta).await?,
                        None => false,
                    };

                    return Ok(AgreedMeta {
                        shape,
                        first_epoch: meta.first_epoch,
                        previous_lease: meta.previous_lease(),
                        identity,
                        position,
                        voided: meta.voided.clone(),
                        has_abandoned_files,
                    });
                }
            },
            None => {
                if known.is_none() {
                    ensure_no_saved_state(parts).await?;
                }

                let config = known.and_then(|known| known.config.clone());
                match initial_config::write(parts, config, TIMEOUT).await {
                    Ok(()) => {}
                    Err(CasError::Refused(reason)) => return Err(MetaError::Refused(reason)),
                    Err(error) => {
                        tracing::warn!(%error, "failed to write the ring's 'config' record; will retry");
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                }

                match known {
                    Some(known) if known.last_renewal.is_some() => next_generation(&known.shape, known.longest_lease),
                    from_files => initial_meta(parts, from_files).await?,
                }
            }
        };

        proposed.exclusive_kind = parts.service.builtin_hooks().exclusive_kind.map(str::to_owned);
        proposed.voided = voided.to_vec();

        // Other services have no versions, and their fencing tokens name the ring.
        if parts.service.replicates()
            && let Some(unix_time) = store.unix_time()
        {
            proposed.set_date(unix_time);
        }

        let replaces_other_ring = stored.as_ref().is_some_and(|(_, meta)| meta.nonce != proposed.nonce);
        let has_void_records = replaces_other_ring || !voided.is_empty();
        let mut replaced_records = if has_void_records { replaced_ring::records(store).await? } else { Vec::new() };
        replaced_records.retain(|update| replaces_other_ring || replaced_ring::is_of(voided, update));
        // Nodes that missed a rollback learn of it from this write, and evict this node if it takes a whole lease. So
        // retry early, unless records must be voided, which needs the acknowledgement.
        let timeout = if stored.is_some() && !has_void_records { parts.timing.beat().min(TIMEOUT) } else { TIMEOUT };
        let expected = stored.map_or(Revision::NONE, |(revision, _)| revision);
        let value = Record::Meta(proposed).encode();
        match store.cas(&Key::Meta.text(), expected, value, timeout).await {
            // Always read `meta` back, because another node may have written first.
            Ok(_) => replaced_ring::void(store, replaced_records).await,
            Err(CasError::Conflict) => {}
            Err(CasError::Refused(reason)) => return Err(MetaError::Refused(reason)),
            Err(error) => {
                tracing::warn!(%error, "failed to write the ring's 'meta' record; will retry");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// A stateful node without files of its own leaves it to a node with files to create the ring.
async fn ensure_no_saved_state(parts: &NodeParts) -> Result<(), MetaError> {
    let has_state = parts.service.builtin_hooks().exclusive_kind.is_some();
    if !has_state || !guard::holds(Guard::NoRingBesideFiles) || last_ring(parts).await.is_some() {
        return Ok(());
    }

    other_node_with_files(parts).await.map_or(Ok(()), |node| Err(MetaError::FilesOfOtherNode { node }))
}

/// Whether the known ring should replace the `meta` in the store.
///
/// That is so if the store was rolled back, or holds a new ring started by a node that found the store empty and
/// reached no peer. After a long absence (`Timing::set_ends_after`, 11 leases), the known ring replaces another only if
/// it had more members than the other has live leases.
async fn should_restore(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    if guard::holds(Guard::UsedRingStops) && rivalry::has_later_files(parts, known, meta).await? {
        return rivalry::contest(parts, meta.generation, known, true).await;
    }

    if meta.generation > known.shape.generation || !guard::holds(Guard::NextGeneration) {
        return Ok(false);
    }

    let Some(last_renewal) = known.last_renewal else {
        return should_restore_from_files(parts, known, meta).await;
    };

    let offline_for = parts.clock.now().since(last_renewal);
    if meta.nonce == known.shape.nonce || offline_for < parts.timing.set_ends_after() {
        return Ok(true);
    }

    let leases = read_leases(&*parts.store, WatchScope::AllLeases).await?;
    Ok(leases.iter().filter(|lease| lease.state == LeaseState::Live).count() < known.members)
}

/// The same decision for a ring known only from files. Files can be of any age, so they replace only a ring that has
/// just started, or a stateful one that is still unused.
async fn should_restore_from_files(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    if meta.nonce == known.shape.nonce {
        return Ok(meta.generation < known.shape.generation);
    }

    check_settings(parts, meta)?;
    let is_young = has_just_started(parts).await?;

    if meta.exclusive_kind.is_none() || meta.generation.has_former() {
        return Ok(is_young);
    }

    let was_unused = known.config.as_ref().is_some_and(|config| config.succession.is_unused);
    if was_unused && !known.shape.generation.has_former() {
        return Ok(false);
    }

    let is_related = is_young || has_lease_of_saved_node(parts, known).await?;

    rivalry::contest(parts, meta.generation, known, is_related).await
}

/// Whether a node of the saved ring has a lease in the store.
async fn has_lease_of_saved_node(parts: &NodeParts, known: &KnownRing) -> Result<bool, MetaError> {
    let leases = read_records(&*parts.store, WatchScope::AllLeases).await?;
    let is_saved = |node| known.saved.expects(node);

    Ok(leases.iter().any(|update| matches!(&update.key, Key::Lease(node) if is_saved(node))))
}

/// Whether the ring in the store has run for less than 11 leases.
async fn has_just_started(parts: &NodeParts) -> Result<bool, MetaError> {
    let leases = read_leases(&*parts.store, WatchScope::AllLeases).await?;

    // `held_since(0)` is the lease's age. A founder is a node in its first incarnation.
    let is_young = |lease: &Lease| lease.held_since(0) < parts.timing.set_ends_after();
    let is_founder = |lease: &Lease| lease.incarnation.start == 1 && lease.state == LeaseState::Live;
    if leases.is_empty() || (leases.iter().all(is_young) && leases.iter().any(is_founder)) {
        return Ok(true);
    }

    // The founders are gone if the store is a backup from the short life of a ring that this one replaced before.
    let mut records = read_records(&*parts.store, WatchScope::AllLeases).await?;
    records.extend(read_records(&*parts.store, WatchScope::Ring).await?);
    Ok(replaced_ring::has_only_run_briefly(&records, parts.timing.set_ends_after()))
}

/// The same ring in its next generation.
fn next_generation(shape: &RingShape, longest_lease: Duration) -> Meta {
    let RingShape { nonce, generation, partitions, key_hash } = shape.clone();
    let mut meta = Meta::new(nonce, generation.next(), partitions, key_hash);
    meta.set_previous_lease(longest_lease);

    meta
}

/// Chooses `meta` for an empty store: the next generation of the ring known to running nodes or to this node's files,
/// or else a new ring.
async fn initial_meta(parts: &NodeParts, from_files: Option<&KnownRing>) -> Result<Meta, MetaError> {
    if let Some(running) = identity::query(&*parts.bus, &parts.ring, parts.timing.set_ends_after()).await {
        check_kind(parts, running.exclusive_kind.as_deref(), OTHER_KIND_HINT)?;

        tracing::warn!(
            "NATS has no metadata for this ring, but its nodes are running; resuming under the next generation"
        );

        return Ok(next_generation(&running.shape, running.longest_lease));
    }

    let has_state = parts.service.builtin_hooks().exclusive_kind.is_some();
    let resumed_alone_at = match from_files {
        Some(known) if has_state => known.saved.plan_if_alone(&parts.node),
        _ => None,
    };

    let from_files = match from_files {
        Some(known) => Some((known.shape.clone(), known.longest_lease)),
        None => last_ring(parts).await.map(|shape| (shape, parts.timing.lease)),
    };

    if let Some((shape, longest_lease)) = from_files {
        tracing::warn!(
            "NATS has no metadata for this ring, but this node's data directory does; resuming under the next \
             generation"
        );

        return Ok(Meta { resumed_alone_at, ..next_generation(&shape, longest_lease) });
    }

    if let Some(reason) = parts.store.unfit_for_new_ring() {
        return Err(MetaError::Refused(reason));
    }

    Ok(Meta::new(parts.chance.uuid(), Generation::new(1), parts.partitions, parts.key_hash))
}

/// Checks that this node's service has the ring's exclusive kind, or that neither has one.
fn check_kind(parts: &NodeParts, ring_kind: Option<&str>, hint: &'static str) -> Result<(), MetaError> {
    let node_kind = parts.service.builtin_hooks().exclusive_kind;
    if ring_kind == node_kind {
        return Ok(());
    }

    let name = |kind: Option<&str>| kind.unwrap_or("ordinary").to_owned();
    Err(MetaError::Disagrees { what: MetaError::SERVICE_KIND, ring: name(ring_kind), node: name(node_kind), hint })
}

/// Checks that the ring has this node's partition count and key hash.
fn check_settings(parts: &NodeParts, meta: &Meta) -> Result<RingShape, MetaError> {
    if meta.partitions != parts.partitions {
        return Err(MetaError::Disagrees {
            what: "partitions",
            ring: meta.partitions.get().to_string(),
            node: parts.partitions.get().to_string(),
            hint: "start it with the ring's value; the number of partitions is fixed when a ring is created",
        });
    }

    if meta.key_hash != parts.key_hash {
        return Err(MetaError::Disagrees {
            what: "key hash",
            ring: meta.key_hash.to_string(),
            node: parts.key_hash.to_string(),
            hint: "start it with the ring's value; the key hash is fixed when a ring is created",
        });
    }

    let Meta { nonce, generation, partitions, key_hash, .. } = *meta;
    Ok(RingShape { nonce, generation, partitions, key_hash })
}
