//! A node's main task: runs successive incarnations, and rejoins after eviction or metadata loss. Start at `Life::run`.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use uuid::Uuid;

use super::copies::{Kept, KeptCell, RingFile};
use super::entrance::QueryBoard;
use super::events::EventSender;
use super::hooks::Hooks;
use super::identity::RingIdentity;
use super::keeping::Keeping;
use super::leave::Leave;
use super::meta::{self, Agreed, KnownRing, MetaError};
use super::parts::{NodeParts, RingShape};
use super::session::{Command, Session};
use super::shown::Shown;
use crate::ring::{Former, Identity, Outcome, Remembered, Timing};
use crate::rpc::Router;
use crate::service::Gate;
use crate::types::{Incarnation, NodeId, Time};

/// Backoff range for retrying an unusable store.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LAST_PAUSE: Duration = Duration::from_secs(2);

/// Why a node ended without leaving cleanly.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The ring's `meta` is incompatible or cannot be accessed.
    #[error(transparent)]
    Meta(#[from] MetaError),
    /// Another process holds the name.
    #[error(
        "node name '{}' is in use by a running node (start {}): choose another name with --node, or stop that \
         process first",
        holder.node, holder.incarnation.start
    )]
    NameLive {
        /// The incarnation that holds the name.
        holder: NodeId,
    },
    /// The drain did not finish. Other nodes take over the remaining partitions.
    #[error(
        "the drain did not finish in time; other nodes take over the remaining partitions, and data that only this \
         node held is lost unless it was saved with --data-dir"
    )]
    DrainIncomplete,
    /// A service hook timed out.
    #[error("a service hook timed out; the node gave up its lease")]
    HookHung,
    /// A background task kept failing.
    #[error("{0}; the node gave up its lease")]
    GaveUp(String),
}

/// The state of a node's main task.
pub(super) struct Life {
    pub(super) parts: Arc<NodeParts>,
    pub(super) router: Arc<Router>,
    pub(super) events: EventSender,
    pub(super) shown: watch::Sender<Shown>,
    pub(super) gates: watch::Sender<Arc<Gate>>,
    pub(super) commands: watch::Receiver<Command>,
    pub(super) queries: QueryBoard,
    pub(super) leave: Leave,
    /// The ring identity served to other nodes.
    pub(super) identity: RingIdentity,
    /// Replicas retained between incarnations.
    pub(super) kept: KeptCell,
    pub(super) keeping: Keeping,
}

/// State passed from one incarnation to the next.
#[derive(Default)]
struct Before {
    /// ID of the incarnation whose replicas are retained.
    id: Option<Uuid>,
    former: Option<Former>,
    remembered: Remembered,
    /// When the lease was last acknowledged.
    heard_at: Time,
}

impl Life {
    /// Runs incarnations until the node leaves or fails.
    pub(super) async fn run(mut self, mut agreed: Agreed, file: Option<RingFile>) -> Result<(), NodeError> {
        let file = file.filter(|file| file.meta.nonce == agreed.shape.nonce);
        let (former, remembered) = file.map(|file| (file.former, file.remembered)).unwrap_or_default();
        let loaded = self.keeping.load(&agreed.shape, former.as_ref()).await;
        let mut before = Before { id: loaded.life(), former, remembered, heard_at: Time::ZERO };
        *self.kept.lock().unwrap_or_else(PoisonError::into_inner) = loaded;
        // The partition count is the same in every generation.
        let hooks = Hooks::new(Arc::clone(&self.parts.service), agreed.shape.partitions);
        let ended = loop {
            let life = Box::pin(self.incarnation(&agreed, &before, &hooks).run());
            let outcome = self.keeping.beside(life, &agreed, self.shown.subscribe()).await;
            before = self.before_the_next(&agreed.shape, &before);
            match outcome {
                Outcome::Left => break Ok(()),
                Outcome::DrainIncomplete => break Err(NodeError::DrainIncomplete),
                Outcome::NameLive { holder } => return Err(NodeError::NameLive { holder }),
                Outcome::HookHung => return Err(NodeError::HookHung),
                Outcome::GaveUp(reason) => return Err(NodeError::GaveUp(reason)),
                Outcome::Evicted if self.is_to_leave() => break Ok(()),
                Outcome::Evicted => {}
                // Even a leaving node joins the next generation to announce that, or the ring would wait for it.
                Outcome::StoreReset(reason) => {
                    tracing::warn!(reason, "ring metadata was lost or rolled back; resuming under a new generation");
                    // Other nodes act on the lost metadata until they see the new generation, so do not wait for the
                    // service to free its data first.
                    let freed = Kept::free_rest(&self.kept, &*self.parts.service);
                    let (said, ()) = tokio::join!(self.agree_again(&agreed.shape, &before), freed);
                    if said?.is_none() {
                        break Ok(());
                    }
                    // Agree again: the store may have been replaced again while no watch was open.
                    let Some(again) = self.agree_again(&agreed.shape, &before).await? else { break Ok(()) };
                    if again.shape.nonce != agreed.shape.nonce {
                        tracing::warn!(
                            "a different ring with the same name has replaced this one; dropping this node's data"
                        );
                        Kept::drop_all(&self.kept, &*self.parts.service).await;
                        before = Before::default();
                    }
                    self.identity.set(again.shape.clone());
                    agreed = again;
                }
            }
        };
        if self.leave.is_for_good() {
            self.keeping.forget();
        } else {
            self.keeping
                .save(&agreed, (before.id, Kept::take_all(&self.kept)), (before.former, before.remembered))
                .await;
        }
        ended
    }

    fn is_to_leave(&self) -> bool {
        *self.commands.borrow() == Command::Drain || self.leave.asked.is_cancelled()
    }

    /// Agrees on the next generation, retrying for as long as the store is unavailable. Returns `None` if the node is
    /// asked to leave meanwhile, which is safe because it owns nothing.
    async fn agree_again(&self, shape: &RingShape, before: &Before) -> Result<Option<Agreed>, MetaError> {
        let known = KnownRing {
            shape: shape.clone(),
            config: before.remembered.config.clone(),
            members: before.former.as_ref().map_or(0, |former| former.members.len()),
            heard_at: Some(before.heard_at),
        };
        let mut pause = FIRST_PAUSE;
        loop {
            let agreed = match self.parts.store.ensure().await {
                Ok(()) => meta::agree(&self.parts, Some(&known)).await,
                Err(error) => Err(MetaError::Store(error.to_string())),
            };
            match agreed {
                Err(MetaError::Store(reason) | MetaError::Refused(reason)) => {
                    tracing::warn!(reason, "cannot use the ring's bucket yet; retrying");
                }
                agreed => return agreed.map(Some),
            }
            if self.is_to_leave() {
                return Ok(None);
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LAST_PAUSE);
        }
    }

    /// The node's timing, including how long other nodes should wait for its return.
    fn timing(&self) -> Timing {
        let returning = &self.parts.returning;
        let keeps_copies = self.parts.service.replicates();
        let only_if = |holds: bool, delay: Duration| if holds { delay } else { Duration::ZERO };
        Timing {
            returns_after_leaving: only_if(keeps_copies && returning.keep.is_some(), returning.delay),
            returns_after_eviction: only_if(keeps_copies, returning.evicted_delay),
            ..self.parts.timing.clone()
        }
    }

    /// Collects the state that the ended incarnation passes to the next.
    fn before_the_next(&self, shape: &RingShape, before: &Before) -> Before {
        let driven = self.shown.borrow().driven.clone();
        let Some(driven) = driven else { return Before::default() };
        let machine = driven.machine();
        let keeps = self.parts.service.replicates() && Kept::is_of(&self.kept, shape);
        Before {
            id: machine.id().map(|id| id.incarnation.id).or(before.id).filter(|_| keeps),
            former: machine.former(),
            remembered: machine.remembered(),
            heard_at: machine.heard_at().unwrap_or(before.heard_at),
        }
    }

    fn incarnation(&self, agreed: &Agreed, before: &Before, hooks: &Arc<Hooks>) -> Session {
        let Agreed { shape, identity, position } = agreed;
        let parts = &self.parts;
        let drawn = parts.chance.uuid();
        Session {
            parts: Arc::clone(parts),
            shape: shape.clone(),
            identity: identity.clone(),
            // Shared across incarnations, to detect a rollback while no watch is open.
            position: position.clone(),
            who: Identity {
                node: parts.node.clone(),
                incarnation_id: before.id.map_or(drawn, |former| Incarnation::id_after(former, drawn)),
                generation: shape.generation,
                partitions: shape.partitions,
                zone: parts.zone.clone(),
                weight: parts.weight,
                http: parts.http.clone(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                replicates: parts.service.replicates(),
                former: before.former.clone(),
            },
            remembered: before.remembered.clone(),
            timing: self.timing(),
            router: Arc::clone(&self.router),
            events: self.events.clone(),
            shown: self.shown.clone(),
            gates: self.gates.clone(),
            commands: self.commands.clone(),
            queries: self.queries.clone(),
            leave: self.leave.clone(),
            hooks: Arc::clone(hooks),
            kept: Arc::clone(&self.kept),
            disk_log: self.keeping.disk_log(),
        }
    }
}
