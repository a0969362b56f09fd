//! `meta`: creating it, agreeing with it, and starting a new generation after the store was found to be another one.

use std::time::Duration;

use super::parts::{NodeParts, RingShape};
use super::{copies, created, displaced, identity};
use crate::coord::{
    CasError, Key, Lease, LeaseState, Meta, Position, ReadMetaError, Record, Revision, RingConfig, StoreIdentity,
    WatchScope, read_leases, read_meta, read_records,
};
use crate::types::guard::{self, Guard};
use crate::types::{Generation, Time};

const TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// What a node goes by from then on.
pub(super) struct Agreed {
    pub(super) shape: RingShape,
    /// In which life of the store.
    pub(super) identity: StoreIdentity,
    /// How far that had come: a store that ends before it went back since.
    pub(super) position: Position,
}

/// Why a node cannot be part of the ring.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The ring was created with another value.
    #[error("this ring was created with {what} = {ring}, this node is set to {what} = {node}: {hint}")]
    Disagrees {
        /// `partitions` or `key hash`.
        what: &'static str,
        /// The ring's value.
        ring: String,
        /// This node's.
        node: String,
        /// What to do.
        hint: &'static str,
    },
    /// `meta` cannot be read by this release.
    #[error("{0}")]
    Unreadable(String),
    /// The store does not answer: worth another try.
    #[error("cannot use the ring's bucket: {0}")]
    Store(String),
    /// The store refuses for good.
    #[error("cannot use the ring's bucket: {0}")]
    Refused(String),
}

impl From<ReadMetaError> for MetaError {
    fn from(error: ReadMetaError) -> Self {
        match error {
            ReadMetaError::Unreadable(reason) => Self::Unreadable(reason),
            ReadMetaError::Store(reason) => Self::Store(reason),
        }
    }
}

/// What a node knows of its ring while the store may have forgotten it.
#[derive(Debug, Clone)]
pub(super) struct KnownRing {
    pub(super) shape: RingShape,
    /// What operators wanted, if that was seen.
    pub(super) config: Option<RingConfig>,
    /// How many nodes it had.
    pub(super) members: usize,
    /// When this node's lease was last acknowledged; `None` where all this is from a former process's files.
    pub(super) heard_at: Option<Time>,
}

/// Agrees as a process starts, whose folder may have this.
pub(super) async fn agree_first(parts: &NodeParts, file: Option<&copies::RingFile>) -> Result<Agreed, MetaError> {
    let Some(file) = file else { return agree(parts, None).await };
    let config = file.remembered.config.clone();
    let known = KnownRing { shape: check(parts, &file.meta)?, config, members: 0, heard_at: None };
    let agreed = agree(parts, Some(&known)).await?;
    if agreed.shape != known.shape {
        return Ok(agreed);
    }
    // The store may have gone back while no node ran. Watches find that by its revisions, unless newcomers have written as much since.
    if file.remembered.is_beyond(read_records(&*parts.store, WatchScope::Ring).await?, known.shape.generation) {
        tracing::warn!(
            "the ring's metadata in NATS is older than this node's data directory; resuming under the next generation"
        );
        return agree(parts, Some(&KnownRing { heard_at: Some(parts.clock.now()), ..known })).await;
    }
    agreed.position.saw(file.reached);
    Ok(agreed)
}

/// Reads `meta`, or creates it; agrees with it, or says what differs. With `known`, what this process knew before the store was
/// found rolled back or another one, the answered generation is a later one.
pub(super) async fn agree(parts: &NodeParts, known: Option<&KnownRing>) -> Result<Agreed, MetaError> {
    loop {
        let store = &*parts.store;
        let found = read_meta(store).await?;
        let wanted = match &found {
            Some((_, meta)) => match known {
                Some(known) if goes_on_over(parts, known, meta).await? => next_of(&known.shape),
                _ => {
                    let shape = check(parts, meta)?;
                    let identity = store.identity().await.map_err(|error| MetaError::Store(error.to_string()))?;
                    let position = Position::default();
                    found.iter().for_each(|(revision, _)| position.saw(*revision));
                    return Ok(Agreed { shape, identity, position });
                }
            },
            None => {
                let config = known.and_then(|known| known.config.clone());
                match created::write(parts, config, TIMEOUT).await {
                    Ok(()) => {}
                    Err(CasError::Refused(reason)) => return Err(MetaError::Refused(reason)),
                    Err(error) => {
                        tracing::warn!(%error, "failed to write the ring's 'config' record; will retry");
                        tokio::time::sleep(PAUSE).await;
                        continue;
                    }
                }
                match known {
                    Some(known) if known.heard_at.is_some() => next_of(&known.shape),
                    from_files => first(parts, from_files.map(|known| known.shape.clone())).await?,
                }
            }
        };
        let is_foreign = found.as_ref().is_some_and(|(_, meta)| meta.nonce != wanted.nonce);
        let foreign = if is_foreign { displaced::records(store).await? } else { Vec::new() };
        let expected = found.map_or(Revision::NONE, |(revision, _)| revision);
        let written = store.cas(&Key::Meta.text(), expected, Record::Meta(wanted).encode(), TIMEOUT).await;
        match written {
            // Read back in any case: somebody else may have been first.
            Ok(_) => displaced::void(store, foreign).await,
            Err(CasError::Conflict) => {}
            Err(CasError::Refused(reason)) => return Err(MetaError::Refused(reason)),
            Err(error) => {
                tracing::warn!(%error, "failed to write the ring's 'meta' record; will retry");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

/// Whether the ring that this node knows goes on in a store that has this `meta`: it is of a generation before, or of a ring that
/// somebody began who found the store empty and nobody to ask. A node that was away for long finds a ring that others have begun
/// for good: that one is larger, and stays.
async fn goes_on_over(parts: &NodeParts, known: &KnownRing, meta: &Meta) -> Result<bool, MetaError> {
    if meta.generation > known.shape.generation || !guard::holds(Guard::NextGeneration) {
        return Ok(false);
    }
    let Some(heard_at) = known.heard_at else { return files_go_on_over(parts, &known.shape, meta).await };
    let away = parts.clock.now().since(heard_at);
    if meta.nonce == known.shape.nonce || away < parts.timing.set_ends_after() {
        return Ok(true);
    }
    let leases = read_leases(&*parts.store, WatchScope::AllLeases).await?;
    Ok(leases.iter().filter(|lease| lease.state == LeaseState::Live).count() < known.members)
}

/// The same for a ring that only files know. They may be of any age, so another ring gives way only if it has just begun.
async fn files_go_on_over(parts: &NodeParts, known: &RingShape, meta: &Meta) -> Result<bool, MetaError> {
    if meta.nonce == known.nonce {
        return Ok(meta.generation < known.generation);
    }
    check(parts, meta)?;
    let leases = read_leases(&*parts.store, WatchScope::AllLeases).await?;
    let is_young = |lease: &Lease| lease.held_since(0) < parts.timing.set_ends_after();
    let is_founder = |lease: &Lease| lease.incarnation.start == 1 && lease.state == LeaseState::Live;
    Ok(leases.is_empty() || (leases.iter().all(is_young) && leases.iter().any(is_founder)))
}

/// The same ring in its next generation.
fn next_of(shape: &RingShape) -> Meta {
    let RingShape { nonce, generation, partitions, key_hash } = shape.clone();
    Meta { nonce, generation: generation.next(), partitions, key_hash }
}

/// Of a ring that nobody knows, a first generation; else the next one of the ring whose nodes answer, or that this node wrote down.
async fn first(parts: &NodeParts, in_files: Option<RingShape>) -> Result<Meta, MetaError> {
    if let Some(shape) = identity::ask(&*parts.bus, &parts.ring, parts.timing.set_ends_after()).await {
        tracing::warn!(
            "NATS has no metadata for this ring, but its nodes are running; resuming under the next generation"
        );
        return Ok(next_of(&shape));
    }
    if let Some(shape) = in_files.or_else(|| copies::last_ring(parts)) {
        tracing::warn!(
            "NATS has no metadata for this ring, but this node's data directory does; resuming under the next \
             generation"
        );
        return Ok(next_of(&shape));
    }
    if let Some(reason) = parts.store.unfit_for_new_ring() {
        return Err(MetaError::Refused(reason));
    }
    Ok(Meta {
        nonce: parts.chance.uuid(),
        generation: Generation::new(1),
        partitions: parts.partitions,
        key_hash: parts.key_hash,
    })
}

fn check(parts: &NodeParts, meta: &Meta) -> Result<RingShape, MetaError> {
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
    let Meta { nonce, generation, partitions, key_hash } = meta.clone();
    Ok(RingShape { nonce, generation, partitions, key_hash })
}
