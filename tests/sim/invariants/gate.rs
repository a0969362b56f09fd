//! Checks that no request is executed and no reply is published through a closed gate.
//!
//! The expected gate state is computed from applied heartbeats, on each node's own clock. With replication, an owner
//! may continue for ten leases after its last heartbeat, but must never respond to a request that it executed after a
//! later owner began executing. Nor may it respond before it has contacted its followers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nats_ring::internals::rpc::Message;
use nats_ring::internals::rpc::envelope::{CallHead, MAX_HOPS, ReplyHead, open};
use nats_ring::internals::testing::{NodeProcess, ObservedWrite};
use nats_ring::internals::types::guard::Guard;
use nats_ring::types::{DedupInfo, Epoch, RequestId, Time};

use super::{Broken, HashMap, HashSet, Held, ensure};
use crate::history::Hook;
use crate::ways::Way;

const EXECUTES: &str = "nothing is executed through a closed gate";
const CALLS: &str = "no hook of an owner is called through a closed gate";
const ABLE: &str = "who is told that it owns has time left to start";
const HOPS: &str = "a request is passed on eight times at most";
const ONWARDS: &str = "a request is passed on to a later owner, never back";
const ANSWERS: &str = "nothing is handed to the bus as a reply through a closed gate";
const REPLACED: &str = "what a suspended owner executed after a later one did is not answered";
const CONFIRMS: &str = "a suspended owner requests confirmation before it responds";
const ONCE: &str = "a request is answered by one execution at most";

/// Operation name of a batch of requests.
const TOGETHER: &str = "$together";

#[derive(Default)]
struct Call {
    answered: bool,
    /// A read by a plain client. It may also be sent to another node if the owner seems to be gone.
    is_plain_read: bool,
    /// A batch. Each response passes the gate individually; waiting for the rest is equivalent to network delay.
    is_together: bool,
    /// The node that awaits the response, to relay it to a plain client.
    relayed_by: Option<NodeProcess>,
    /// The request ID.
    named: Option<RequestId>,
    /// The target epoch at each hop count.
    sent_for: BTreeMap<u8, Epoch>,
}

/// Gates of all processes, and the requests whose replies they must pass.
pub(crate) struct Gates {
    act: Duration,
    /// How long a node may continue after its last heartbeat. Zero without replication.
    suspended: Duration,
    /// Send time of the last accepted heartbeat, on the sender's clock.
    beats: HashMap<NodeProcess, Time>,
    /// Keyed by reply subject.
    calls: HashMap<String, Call>,
    /// First attempts that were executed by an already replaced owner.
    replaced: HashSet<(NodeProcess, RequestId)>,
    /// The first attempts that each process has executed while suspended, since it last published a message.
    unconfirmed: HashMap<NodeProcess, Vec<(RequestId, Way)>>,
    /// The results that have passed an owner's gate, with the node that may relay each.
    relayable: HashSet<(NodeProcess, Bytes)>,
    /// Results that were relayed.
    pub(crate) relayed: u64,
    /// The first violation that is due to a missing ownership check.
    first_missed_check: Option<(Broken, Way, Guard)>,
    /// Requests that were executed by suspended nodes.
    pub(crate) executed_suspended: u64,
    /// Whether messages, and therefore executions, may be duplicated.
    pub(crate) duplicates: bool,
}

impl Gates {
    pub(crate) fn new(act: Duration, with_copies: bool) -> Self {
        Self {
            act,
            // Ten leases: `act` is 3/4 of a lease.
            suspended: if with_copies { act * 40 / 3 } else { Duration::ZERO },
            beats: HashMap::default(),
            calls: HashMap::default(),
            replaced: HashSet::default(),
            unconfirmed: HashMap::default(),
            relayable: HashSet::default(),
            relayed: 0,
            first_missed_check: None,
            executed_suspended: 0,
            duplicates: false,
        }
    }

    /// Records a heartbeat that the store accepted.
    pub(crate) fn beat(&mut self, by: &NodeProcess, sent: Time) {
        let last = self.beats.entry(by.clone()).or_default();
        *last = (*last).max(sent);
    }

    fn is_open(&self, of: &NodeProcess, local: Time) -> bool {
        self.beats.get(of).is_some_and(|sent| local < *sent + self.act)
    }

    /// Whether the process is suspended and relies on its replicas alone.
    pub(crate) fn is_suspended(&self, of: &NodeProcess, local: Time) -> bool {
        !self.is_open(of, local) && self.may_go_on(of, local)
    }

    fn may_go_on(&self, of: &NodeProcess, local: Time) -> bool {
        self.is_open(of, local) || self.beats.get(of).is_some_and(|sent| local < *sent + self.suspended)
    }

    /// Records an execution by a suspended node. `replaced` means that a later owner has already executed.
    ///
    /// Retries are ignored. They share the request ID but get their own response, and the first attempt may have
    /// executed in time and been answered late.
    pub(crate) fn executes_suspended(
        &mut self,
        by: &NodeProcess,
        request: Option<DedupInfo>,
        replaced: bool,
        way: Way,
    ) {
        self.executed_suspended += 1;

        let Some(first) = request.filter(|once| !once.again) else { return };
        self.unconfirmed.entry(by.clone()).or_default().push((first.id, way));

        if replaced {
            self.replaced.insert((by.clone(), first.id));
        }
    }

    /// Every request passes the gate before it executes.
    pub(crate) fn executes(&mut self, by: &NodeProcess, local: Time, way: Way) -> Held {
        self.require_open(by, local, EXECUTES, way, Guard::GateBefore)
    }

    /// Checks a response that no follower can have confirmed, because no message was exchanged since the execution.
    pub(crate) fn responds_at_once(&mut self, by: &NodeProcess, local: Time, way: Way) -> Held {
        self.require_open(by, local, CONFIRMS, way, Guard::GateAfter)
    }

    fn require_open(&mut self, by: &NodeProcess, local: Time, invariant: &'static str, way: Way, check: Guard) -> Held {
        if self.is_open(by, local) {
            return Ok(());
        }

        let sent = self.beats.get(by);
        let how = format!("{way:?} at {by}, {local:?} of its clock, its last heartbeat was sent at {sent:?}");
        let broken = Broken { invariant, how };

        self.first_missed_check.get_or_insert((broken.clone(), way, check));
        Err(broken)
    }

    /// The way and the ownership check that should have prevented this violation, if it is of that kind.
    pub(crate) fn missed_check(&self, broken: &Broken) -> Option<(Way, Guard)> {
        let (first, way, check) = self.first_missed_check.as_ref()?;
        (first == broken).then_some((*way, *check))
    }

    /// Checks that an owner-only hook is called with the gate open.
    pub(crate) fn calls(&self, by: &NodeProcess, local: Time, hook: Hook) -> Held {
        ensure(self.is_open(by, local), CALLS, || {
            format!("{hook:?} at {by}, {local:?} of its clock, its last heartbeat was sent at {:?}", self.beats.get(by))
        })
    }

    /// Checks a node that learns that its claim was written. It needed half a lease left to send the claim, so a third
    /// must remain if the response took less than a tenth.
    pub(crate) fn claimed(&self, write: &ObservedWrite, local: Time) -> Held {
        let lease = self.act * 4 / 3;
        let soon = local.since(write.sent_local) < lease / 10;
        ensure(!soon || self.is_open(&write.by, local + lease / 3), ABLE, || {
            let by = &write.by;
            let sent = self.beats.get(&write.by);
            format!(
                "{by} hears at {local:?} of its clock that it has {}, its last heartbeat was sent at {sent:?}",
                write.key
            )
        })
    }

    /// Checks that forwarding never lowers a request's epoch or exceeds the hop limit.
    fn goes_onwards(&mut self, message: &Message) -> Held {
        if !message.subject.ends_with(".call") {
            return Ok(());
        }

        let Some(call) = message.reply.as_ref().and_then(|reply| self.calls.get_mut(reply)) else { return Ok(()) };
        let Ok((head, _)) = open::<CallHead>(&message.payload) else { return Ok(()) };

        call.sent_for.insert(head.hops, head.epoch);
        call.is_together = head.operation == TOGETHER;
        call.named = head.once.map(|once| once.id).or(call.named);
        ensure(head.hops <= MAX_HOPS, HOPS, || {
            format!("{} is passed on for the {}th time", message.subject, head.hops)
        })?;

        let before = head.hops.checked_sub(1).and_then(|hops| call.sent_for.get(&hops));
        ensure(before.is_none_or(|before| *before <= head.epoch), ONWARDS, || {
            format!("{} for epoch {}, after epoch {before:?} was known", message.subject, head.epoch)
        })
    }

    /// Checks that every result passes the gate and is published only once.
    pub(crate) fn published(&mut self, by: Option<&NodeProcess>, local: Time, message: &Message) -> Held {
        if let Some(reply) = &message.reply
            && is_call(&message.subject)
        {
            let is_plain_read = message.subject.ends_with(".get");
            let new_call = || Call { relayed_by: by.filter(|_| is_plain_call(message)).cloned(), ..Call::default() };
            self.calls.entry(reply.clone()).or_insert_with(new_call).is_plain_read |= is_plain_read;
        }

        self.goes_onwards(message)?;

        let Some(by) = by else { return Ok(()) };
        let unconfirmed = self.unconfirmed.remove(by).unwrap_or_default();

        if !self.calls.contains_key(&message.subject) || !is_result(message) {
            return Ok(());
        }

        let is_together = self.calls.get(&message.subject).is_some_and(|call| call.is_together);
        let is_relayed = !self.relayable.is_empty() && self.relayable.contains(&(by.clone(), message.payload.clone()));
        self.relayed += u64::from(is_relayed);

        ensure(is_together || is_relayed || self.may_go_on(by, local), ANSWERS, || {
            format!("{by} at {local:?} of its clock, its last heartbeat was sent at {:?}", self.beats.get(by))
        })?;

        let Some(call) = self.calls.get_mut(&message.subject) else { return Ok(()) };

        if let Some(relay) = &call.relayed_by {
            self.relayable.insert((relay.clone(), message.payload.clone()));
        }

        let replaced = call.named.filter(|id| self.replaced.contains(&(by.clone(), *id)));
        ensure(replaced.is_none(), REPLACED, || format!("{by} at {local:?} of its clock: {replaced:?}"))?;

        let first = !std::mem::replace(&mut call.answered, true);
        let may_be_again = self.duplicates || call.is_plain_read;
        ensure(first || may_be_again, ONCE, || format!("{by} answers {} again", message.subject))?;

        // With duplicates, the response may be that of an earlier execution.
        let request_id = call.named;
        match unconfirmed.into_iter().rfind(|(id, _)| Some(*id) == request_id) {
            Some((_, way)) if !self.duplicates => self.responds_at_once(by, local, way),
            _ => Ok(()),
        }
    }
}

/// Whether the subject carries a request, either to a specific node or from a plain client.
fn is_call(subject: &str) -> bool {
    let mut tokens = subject.split('.').skip(1);
    match tokens.next() {
        Some("node") => subject.ends_with(".call"),
        _ => true,
    }
}

/// Whether the message is a plain client's request on its way from one node to another.
fn is_plain_call(message: &Message) -> bool {
    open::<CallHead>(&message.payload).is_ok_and(|(head, _)| head.plain)
}

/// Whether the message is a result rather than a rejection.
fn is_result(message: &Message) -> bool {
    match message.payload.first() {
        Some(b'{') => message.headers.is_empty(),
        _ => matches!(open::<ReplyHead>(&message.payload), Ok((ReplyHead::Ok { .. }, _))),
    }
}

#[cfg(test)]
mod tests {
    use nats_ring::internals::rpc::envelope::{DedupHead, seal};
    use nats_ring::types::{NodeName, PartitionId, RandomSource};

    use super::*;

    const ACT: Duration = Duration::from_secs(3);

    /// A replaced owner executes a first attempt, or a retry if `again`, then responds to the first attempt.
    fn answers_the_first(again: bool) -> Held {
        let by = NodeProcess { node: NodeName::new("n1").unwrap(), number: 1 };
        let epoch = Epoch::new(2);
        let id = RequestId::generate(&RandomSource::seeded(1));

        let call = CallHead {
            partition: PartitionId::new(0),
            epoch,
            hops: 0,
            plain: false,
            remaining_ms: 5000,
            operation: "set".to_owned(),
            key: b"k".to_vec(),
            trace: None,
            once: Some(DedupHead { id, age_ms: 0 }),
        };

        let message = |subject: &str, reply: Option<&str>, payload| Message {
            subject: subject.to_owned(),
            reply: reply.map(str::to_owned),
            payload,
            ..Message::default()
        };

        let asked = message("ring.node.n1.1-a.call", Some("_INBOX.1"), seal(&call, b"v").unwrap());
        let executed = ReplyHead::Ok { node: by.node.clone(), epoch };
        let answer = message("_INBOX.1", None, seal(&executed, b"").unwrap());
        let mut gates = Gates::new(ACT, true);
        let suspended = Time::ZERO + ACT;

        gates.beat(&by, Time::ZERO);
        gates.published(None, suspended, &asked)?;
        gates.executes_suspended(&by, Some(DedupInfo { id, first_sent: Time::ZERO, again }), true, Way::SynchronousJob);

        gates.published(Some(&by), suspended, &answer)
    }

    #[test]
    fn a_timely_first_attempt_may_be_answered_after_its_retry_executed() {
        assert_eq!(answers_the_first(true), Ok(()));
        assert_eq!(answers_the_first(false).map_err(|broken| broken.invariant), Err(REPLACED));
    }
}
