//! The invariants, one function each. They are checked externally, from executions, responses and store writes, never
//! from a node's own reports. Start at `HistoryChecker::saw`.

mod claims;
mod deadlines;
mod frozen;
mod gate;
mod grants;
mod hooks;
mod leases;
mod metadata_loss;
mod outage;
mod owners;
mod plans;
mod register;
mod replicas;
mod saturation;
mod set_sizes;
mod value_history;

use std::fmt;
use std::time::Duration;

use nats_ring::internals::coord::{Claim, Key, LeaseState, Record, Revision};
use nats_ring::internals::rpc::Message;
use nats_ring::internals::rpc::envelope::{OfferHead, open};
use nats_ring::internals::testing::{NodeProcess, Observed, ObservedWrite, StoreChange};
use nats_ring::types::{DedupInfo, Epoch, FencingToken, NodeId, NodeName, PartitionId, Time};

use crate::bursts::{Reached, Rounds};
use crate::fault_counts::Fired;
use crate::generator::{FaultClass, Scenario};
use crate::history::{ProcessId, Term};
use crate::ways::Way;
use claims::Claims;
use deadlines::Deadlines;
use gate::Gates;
use grants::Grants;
use hooks::Hooks;
use leases::Leases;
pub(crate) use outage::Outage;
use owners::Owners;
use plans::Plans;
pub(crate) use plans::is_best;
pub(crate) use register::Began;
use register::Register;
use replicas::{Beginning, Came, Copies, Written};
pub(crate) use saturation::Saturation;
use set_sizes::SetSizes;

/// All keys come from the simulation, so a fast hasher is safe.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;
type HashSet<T> = std::collections::HashSet<T, foldhash::fast::RandomState>;

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Broken {
    pub(crate) invariant: &'static str,
    pub(crate) how: String,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.invariant, self.how)
    }
}

pub(crate) type Held = Result<(), Broken>;

/// Returns a violation of `invariant`, described by `how`, unless `holds`.
pub(crate) fn ensure(holds: bool, invariant: &'static str, how: impl FnOnce() -> String) -> Held {
    if holds { Ok(()) } else { Err(Broken { invariant, how: how() }) }
}

const BOUNDED: &str = "bounded queues stay bounded";

fn decoded(write: &ObservedWrite) -> Option<(Key, Record)> {
    let key = Key::parse(&write.key)?;
    let record = Record::decode(&key, &write.value).ok()?;
    Some((key, record))
}

/// Parses the partition from a subject `<ring>.p.<partition>.<operation>`.
fn partition_asked(subject: &str) -> Option<PartitionId> {
    let mut tokens = subject.split('.').skip(1);
    (tokens.next()? == "p").then(|| tokens.next()?.parse().ok().map(PartitionId::new))?
}

/// The combined state of all invariant checkers.
pub(crate) struct Judge {
    pub(crate) owners: Owners,
    pub(crate) hooks: Hooks,
    pub(crate) register: Register,
    pub(crate) leases: Leases,
    pub(crate) claims: Claims,
    pub(crate) gates: Gates,
    pub(crate) plans: Plans,
    pub(crate) grants: Grants,
    /// Present if the service is replicated.
    pub(crate) copies: Option<Copies>,
    pub(crate) sizes: SetSizes,
    pub(crate) deadlines: Deadlines,
    /// Counts of executions, by their way into the engine.
    pub(crate) reached: Fired,
    /// `Some` in a run with bursts.
    rounds: Option<Rounds>,
    /// Present while saturated links are the only trouble.
    pub(crate) saturation: Option<Saturation>,
    /// See [`Scenario::keeps_quorum_writes`].
    keeps_quorum_writes: bool,
    /// Maximum number of requests that a node parks per partition.
    parked: usize,
    /// The run has no faults, and the coordinator sees renewals soon enough that no node appears suspended.
    calm: bool,
}

/// The leading fields of a handoff offer to an in-sync member.
#[derive(serde::Deserialize)]
struct SwitchHead {
    partition: PartitionId,
    epoch: Epoch,
    _revision: Revision,
    from: NodeId,
}

/// The start of an execution.
pub(crate) struct Execution<'a> {
    pub(crate) process: ProcessId,
    pub(crate) of: &'a NodeProcess,
    pub(crate) partition: PartitionId,
    pub(crate) token: &'a FencingToken,
    /// Now, on the node's own clock.
    pub(crate) local: Time,
    /// The request ID, if any, and whether this is a retry.
    pub(crate) request: Option<DedupInfo>,
    pub(crate) way: Way,
}

impl Judge {
    /// `partition_of` maps each key to its partition.
    pub(crate) fn new(scenario: &Scenario, partition_of: Vec<PartitionId>) -> Self {
        let partitions = scenario.partitions;
        let act = scenario.timing.act();
        let seen_in_time = scenario.watch_lag + scenario.timing.beat() < scenario.timing.lease / 2;

        let mut register = Register::new(partition_of, partitions);
        register.may_evict = scenario.may_evict();

        let mut copies = scenario.copying.map(|_| Copies::new(partitions));
        copies.iter_mut().for_each(|copies| copies.may_evict = scenario.may_evict());

        Self {
            // Gates close after 3/4 of a lease; the rest allows for slow clocks.
            owners: Owners::new(partitions, act * 4 / 3),
            hooks: Hooks::default(),
            register,
            leases: Leases::default(),
            claims: Claims::new(partitions, scenario.copying.is_some()),
            gates: Gates::new(act, scenario.copying.is_some()),
            plans: Plans::new(scenario.watch_lag),
            grants: Grants::default(),
            copies,
            sizes: SetSizes::new(partitions, scenario.sets_known_after()),
            deadlines: Deadlines::default(),
            reached: Fired::default(),
            rounds: scenario.has_bursts().then(Rounds::default),
            saturation: None,
            keeps_quorum_writes: scenario.keeps_quorum_writes(),
            parked: scenario.parked,
            calm: scenario.fault_class == FaultClass::Planned && seen_in_time,
        }
    }

    /// The recorded in-sync sets. Empty without replication.
    pub(crate) fn listed(&self) -> std::collections::BTreeMap<PartitionId, Vec<NodeId>> {
        let partitions = 0..self.copies.as_ref().map_or(0, Copies::partitions);
        let partitions = partitions.map(PartitionId::new);
        partitions.filter_map(|p| Some((p, self.claims.claim(p)?.replicas.clone()))).collect()
    }

    /// Relearns a record after metadata loss. Call only when the ring has settled, or long after all faults healed.
    pub(crate) fn finds(&mut self, key: &Key, record: Record) {
        match (key, record) {
            (Key::Own(partition), Record::Own(claim)) => self.claims.finds(*partition, claim),
            (Key::Plan, Record::Plan(plan)) => {
                self.plans.latest.get_or_insert(plan);
            }
            _ => {}
        }
    }

    /// Whether a partition is waiting for an in-sync set with no surviving member.
    pub(crate) fn is_a_set_lost(&self) -> bool {
        self.copies.is_some() && self.claims.is_a_set_lost(&self.leases)
    }

    /// Records until when a node's link delays messages.
    pub(crate) fn set_slow_until(&mut self, node: &NodeName, until: Duration) {
        self.leases.slow_until.insert(node.clone(), until);

        let latest = self.leases.slow_until.values().copied().fold(until, Duration::max);
        self.register.slow_until = latest;
        self.sizes.slow_until = latest;
    }

    /// Records a request through `node` that writes or reads a large value of this size.
    pub(crate) fn requested(&mut self, partition: PartitionId, node: &NodeName, bytes: usize) {
        if let Some(saturation) = &mut self.saturation
            && self.claims.holder(partition).is_none_or(|owner| owner.node != *node)
        {
            saturation.routed(bytes);
        }
    }

    /// Checks the start of an execution.
    pub(crate) fn executed(&mut self, execution: &Execution<'_>, at: Duration) -> Held {
        let Execution { process, of, partition, token, local, request, way } = *execution;
        if self.claims.is_of_another_ring(token) {
            self.register.executed_elsewhere(partition);
        }

        self.register.executed(partition, Term::from(token));

        if self.gates.is_suspended(of, local) {
            // For a suspended node, the gate is checked on the response.
            let replaced = self.owners.is_replaced(partition, token);
            self.gates.executes_suspended(of, request, replaced, way);
            return self.hooks.served(process, partition, Term::from(token));
        }

        self.gates.executes(of, local, way)?;
        self.owners.executed(partition, token, at)?;
        self.hooks.served(process, partition, Term::from(token))?;
        self.leases.executed(&NodeId { node: of.node.clone(), incarnation: token.incarnation })?;

        self.claims.executed(partition, &of.node, token)
    }

    /// Checks a process that becomes the owner.
    pub(crate) fn owned(
        &mut self,
        (process, of): (ProcessId, &NodeProcess),
        partition: PartitionId,
        term: Term,
    ) -> Held {
        if let Some(copies) = &mut self.copies {
            self.register.begins((process, partition), term, copies.began(partition, term.epoch));

            if let Some(kept) = copies.owned(partition, term, of)? {
                self.register.kept(partition, term.epoch, kept);
            }

            return Ok(());
        }

        let began_empty = self.register.owned(process, partition, term);
        let forsaken = self.claims.was_forsaken(partition, term.epoch);
        ensure(!began_empty || forsaken, register::NO_LOSS, || {
            format!("partition {partition} begins empty at {term}, though whoever had it was there to hand it over")
        })
    }

    /// Checks an event observed on the ring's connections.
    pub(crate) fn saw(&mut self, at: Duration, what: &Observed<'_>) -> Held {
        match what {
            Observed::Decided { write, outcome: Ok(revision) } => self.wrote(at, write, *revision),
            Observed::Published { by, local, message } => {
                self.note_offer(message);
                self.saturation.iter_mut().for_each(|saturation| saturation.published(message));

                if let (Some(rounds), Some(by)) = (&mut self.rounds, by)
                    && rounds.is_accumulated(at, by, message)
                {
                    self.reached.add(Reached::AccumulatedRound, 1);
                }

                self.gates.published(*by, *local, message)
            }
            Observed::Store(StoreChange::Removed { key }) => {
                if let Some(Key::Lease(node)) = Key::parse(key) {
                    self.leases.removed(&node);
                }

                Ok(())
            }
            Observed::Store(change) => {
                self.owners.store_went_back(*change == StoreChange::Recreated, at);
                self.register.store_went_back();
                self.grants.store_went_back();
                self.leases.forget(at);
                self.claims.forget();
                self.sizes.forget(at);
                self.copies.iter_mut().for_each(Copies::store_went_back);
                self.plans.latest = None;

                Ok(())
            }
            Observed::Connection { of, link, heartbeat } => {
                self.leases.link(of, (*link, *heartbeat), at);
                Ok(())
            }
            Observed::HeldBack { by, partition, held } => ensure(*held <= self.parked, BOUNDED, || {
                format!("{by} holds back {held} requests for partition {partition}, of {} at the most", self.parked)
            }),
            Observed::Unheard { by: None, message } => match partition_asked(&message.subject) {
                Some(partition) => self.claims.unheard(partition, &self.leases),
                None => Ok(()),
            },
            Observed::Sent(write) => {
                if let Some((Key::Own(partition), Record::Own(claim))) = self.decoded_own(write) {
                    self.sizes.seen(partition, &claim, (false, at));
                }

                // A cheap filter, to avoid decoding every heartbeat.
                let leaves = write.key.starts_with("lease.") && write.value.windows(4).any(|part| part == b"left");
                if leaves && let Some((Key::Lease(_), Record::Lease(lease))) = decoded(write) {
                    self.leases.sent(&write.by, &lease);
                    self.grants.lease_released(lease.incarnation)?;
                }

                Ok(())
            }
            Observed::Answered { write, outcome: Ok(_), local } if write.key.starts_with("own.") => {
                let stopped = self.leases.stopped_at(&write.by) >= write.sent_at;

                // Decode last, because most writes do not begin an epoch.
                let begins = || match Key::parse(&write.key) {
                    Some(Key::Own(partition)) if self.claims.has_begun(partition, write.number) => {
                        let record = Record::decode(&Key::Own(partition), &write.value);
                        matches!(record, Ok(Record::Own(claim)) if claim.holder().is_some())
                    }
                    _ => false,
                };

                if stopped || !begins() { Ok(()) } else { self.gates.claimed(write, *local) }
            }
            Observed::Process { of, change } => {
                self.leases.process(of, *change, at);
                self.register.frozen.process(of, *change, at);
                Ok(())
            }
            Observed::Unheard { .. } | Observed::Decided { .. } | Observed::Answered { .. } => Ok(()),
        }
    }

    /// Decodes a claim write, only in replicated runs.
    fn decoded_own(&self, write: &ObservedWrite) -> Option<(Key, Record)> {
        if self.copies.is_some() && write.key.starts_with("own.") { decoded(write) } else { None }
    }

    fn claimed(
        &mut self,
        partition: PartitionId,
        claim: Claim,
        (write, revision): (&ObservedWrite, Revision),
        at: Duration,
    ) -> Held {
        if let Some(copies) = &mut self.copies {
            self.sizes.seen(partition, &claim, (true, at));
            let written = Written { claim: &claim, expected: write.expected, revision };
            let came = copies.wrote(partition, &written, (&self.leases, self.plans.latest.as_ref()))?;

            if came == Came::TakenOver {
                self.register.taken_over(partition);
            }

            if came == Came::Empty && self.keeps_quorum_writes {
                self.register.has_no_quorum_write(partition)?;
            }
        }

        if self.saturation.is_some() {
            Saturation::claimed(partition, &claim)?;
        }

        self.claims.wrote(partition, claim, &self.leases)
    }

    fn wrote(&mut self, at: Duration, write: &ObservedWrite, revision: Revision) -> Held {
        let Some((key, record)) = decoded(write) else { return Ok(()) };
        match (key, record) {
            (Key::Lease(node), Record::Lease(lease)) => {
                if lease.state == LeaseState::Live && node == write.by.node {
                    self.gates.beat(&write.by, write.sent_local);

                    if let Some(copies) = &mut self.copies {
                        copies.is(NodeId { node: node.clone(), incarnation: lease.incarnation }, &write.by);
                    }
                }

                if lease.state == LeaseState::Evicted
                    && let Some(copies) = &mut self.copies
                {
                    copies.evicted(&NodeId { node: node.clone(), incarnation: lease.incarnation });
                }

                self.leases.wrote(&node, lease, (write, revision), at)
            }
            (Key::Own(partition), Record::Own(claim)) => {
                self.plans.input_changed(at);
                self.claims.note_begin(partition, &claim, write.number);
                self.claimed(partition, claim, (write, revision), at)
            }
            (Key::Plan, Record::Plan(plan)) if self.claims.is_put_back(plan.generation) => Ok(()),
            (Key::Plan, Record::Plan(plan)) => {
                self.plans.keeps_who_lives(&plan, |id| self.leases.is_live(id) == Some(true))?;
                self.sizes.planned(&plan, at);

                let holder = |p: usize| self.claims.holder(PartitionId::new(u16::try_from(p).unwrap_or(0)));
                self.plans.wrote(plan, holder, (self.calm, write.sent_at))
            }
            (Key::Meta, Record::Meta(meta)) => {
                self.claims.goes_on(meta.nonce, meta.generation);
                self.leases.begins_anew(at);
                self.plans.input_changed(at);

                Ok(())
            }
            (key, record) => {
                if let (Key::Member(node), Record::Member(member)) = (key, record) {
                    self.plans.announced(&node, &member);
                }

                self.plans.input_changed(at);
                Ok(())
            }
        }
    }

    fn note_offer(&mut self, message: &Message) {
        let switch = message.subject.ends_with(".switch");
        if !switch && !message.subject.ends_with(".offer") {
            return;
        }

        let to = message.subject.split('.').nth(2).and_then(|token| NodeName::new(token).ok());
        let Some(to) = to else { return };

        if switch && let Ok((offer, _)) = open::<SwitchHead>(&message.payload) {
            self.claims.offered(offer.partition, offer.epoch, offer.from, to.clone());
        }

        if !switch && let Ok((offer, _)) = open::<OfferHead>(&message.payload) {
            self.claims.offered(offer.partition, offer.epoch, offer.from, to);
        }
    }
}
