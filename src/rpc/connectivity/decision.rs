//! Decides between staying, changing server and yielding. Does no I/O.
//!
//! Every step needs positive evidence: something that works elsewhere, and not here. Peers that are silent for
//! everyone, an election and an outage of NATS therefore cause none.

use std::time::Duration;

use super::fault::NetworkFault;
use crate::types::NodeName;

// How long successive surveys must call for a step. Two nodes that cannot reach each other take their turns in the
// order of their servers' names, and each turn leaves time to notice the one before.
const CHANGE_FIRST: Duration = Duration::from_millis(500);
const CHANGE_SECOND: Duration = Duration::from_millis(2000);
const YIELD_FIRST: Duration = Duration::from_millis(4000);
const YIELD_SECOND: Duration = Duration::from_millis(6500);
const YIELD_FOR_LINK: Duration = Duration::from_millis(1500);
/// While a peer is still silent, the witnesses may only have missed a survey.
const RETURN_IN_DOUBT: Duration = Duration::from_secs(3);
/// Until the deadline of a request has passed, a connection without responses may only have a backlog.
const REPLACE_STALLED: Duration = Duration::from_secs(5);

/// Stands for the server of a peer that has never named it.
const UNKNOWN_SERVER: &str = "(unknown)";

/// The best thing that arrived on the data connection during a survey.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Arrival {
    Nothing,
    /// Bytes, but no response to anything that this process sent.
    Bytes,
    Response,
    LargeResponse,
}

/// What answered through one server.
#[derive(Debug, Clone, Default)]
pub(super) struct Reach {
    pub(super) server: String,
    pub(super) has_lost_large: bool,
    pub(super) jetstream: bool,
    /// Whether this node answered, which shows that the server reaches this node's present one.
    pub(super) me: bool,
    /// In the order of `Observations::peers`.
    pub(super) peers: Vec<bool>,
}

#[derive(Debug, Clone)]
pub(super) struct PeerObservation {
    pub(super) name: NodeName,
    pub(super) server: Option<String>,
    /// Whether it is about to lose its lease anyway.
    pub(super) is_cut_off: bool,
    /// How many other peers reached it on this node's behalf.
    pub(super) witnesses: usize,
}

/// The result of a survey.
#[derive(Debug, Clone)]
pub(super) struct Observations {
    pub(super) arrival: Arrival,
    /// Through the data connection, or through a scout on its server.
    pub(super) here: Reach,
    /// The servers that accepted a scout, including the present one. Of equally good ones, the last is chosen.
    pub(super) scouted: Vec<Reach>,
    pub(super) peers: Vec<PeerObservation>,
    /// Whether the heartbeat connection works, so that the node would keep its lease. False for a client.
    pub(super) has_heartbeats: bool,
    /// Whether a partition of this node has no other replica on a node that works. It is checked from the second of the
    /// surveys that call for a yield.
    pub(super) has_last_replica: bool,
}

/// The results of earlier surveys that still matter.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct History {
    pub(super) is_yielding: bool,
    /// Whether large messages were lost, and none has passed since.
    pub(super) has_lost_large: bool,
    /// Whether the last attempt to change server failed.
    pub(super) is_stuck: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) enum Step {
    #[default]
    Stay,
    /// A node that is yielding continues to do so.
    ChangeServer(String),
    /// Stop renewing the lease, and leave the queue groups of plain clients.
    Yield,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Decision {
    pub(super) step: Step,
    /// How long successive surveys must call for the step.
    pub(super) delay: Duration,
    pub(super) fault: Option<NetworkFault>,
}

pub(super) fn decide(seen: &Observations, history: History) -> Decision {
    let link_fault = link_fault(seen, history);
    let is_link_down = link_fault.is_some();
    let Some(fault) = link_fault.or_else(|| path_fault(seen)) else { return Decision::default() };

    let usable = seen.scouted.iter().filter(|other| !other.has_lost_large);
    let helpful = usable.filter(|other| is_link_down || is_improvement(other, &seen.here));
    let best = helpful.max_by_key(|other| (other.jetstream, answers(other), other.me));

    let change = best.map(|best| (Step::ChangeServer(best.server.clone()), change_delay(seen, &fault, best)));
    let give_up = yield_delay(seen, history, is_link_down).map(|delay| (Step::Yield, delay));

    let chosen = if history.is_stuck && !history.is_yielding { give_up.or(change) } else { change.or(give_up) };
    let stay = (Step::Stay, if history.is_yielding { RETURN_IN_DOUBT } else { Duration::ZERO });
    let (step, delay) = chosen.unwrap_or(stay);

    Decision { step, delay, fault: Some(fault) }
}

/// What is wrong between this process and its server.
fn link_fault(seen: &Observations, history: History) -> Option<NetworkFault> {
    let server = seen.here.server.clone();
    let scout = seen.scouted.iter().find(|scout| scout.server == server);

    match (seen.arrival, scout.map(|scout| scout.has_lost_large)) {
        (Arrival::LargeResponse, _) | (Arrival::Response, Some(false)) => None,
        // A new connection answers until its first large message.
        (Arrival::Response, _) => history.has_lost_large.then_some(NetworkFault::LargeMessagesLost { server }),
        (_, Some(true)) => Some(NetworkFault::LargeMessagesLost { server }),
        (_, Some(false)) => Some(NetworkFault::Stalled { server }),
        (_, None) => Some(NetworkFault::ServerSilent { server }),
    }
}

/// What is wrong beyond the server.
fn path_fault(seen: &Observations) -> Option<NetworkFault> {
    let server = seen.here.server.clone();
    let server_of = |peer: &PeerObservation| peer.server.clone().unwrap_or_else(|| UNKNOWN_SERVER.to_owned());
    let answers_elsewhere = |(index, peer): &(usize, &PeerObservation)| {
        peer.witnesses > 0 || seen.scouted.iter().any(|other| other.peers[*index])
    };

    let mut remote = silent_peers(seen).filter(|(_, peer)| peer.server.as_ref() != Some(&seen.here.server));
    if let Some((_, peer)) = remote.find(answers_elsewhere) {
        return Some(NetworkFault::RouteBroken { server, peer: peer.name.clone(), peer_server: server_of(peer) });
    }

    if !seen.here.jetstream && seen.scouted.iter().any(|other| other.jetstream) {
        return Some(NetworkFault::NoJetStream { server });
    }

    let (_, peer) = silent_peers(seen).next()?;
    Some(NetworkFault::PeerSilent { server, peer: peer.name.clone(), peer_server: server_of(peer) })
}

fn silent_peers(seen: &Observations) -> impl Iterator<Item = (usize, &PeerObservation)> {
    seen.peers.iter().enumerate().filter(|(index, _)| !seen.here.peers[*index])
}

fn answers(reach: &Reach) -> usize {
    reach.peers.iter().filter(|has_answered| **has_answered).count()
}

/// JetStream comes first, because the peers that it costs must move too. Otherwise a change may lose no peer, so that
/// it gives no other node a reason to move.
fn is_improvement(other: &Reach, here: &Reach) -> bool {
    if other.jetstream != here.jetstream {
        return other.jetstream;
    }

    let loses_none = other.peers.iter().zip(&here.peers).all(|(there, here)| there >= here);
    loses_none && answers(other) > answers(here)
}

fn change_delay(seen: &Observations, fault: &NetworkFault, target: &Reach) -> Duration {
    // If both sides moved at once, they could miss each other again. No node follows a client, or leaves JetStream.
    let may_both_move = seen.has_heartbeats && target.jetstream == seen.here.jetstream;

    match fault {
        NetworkFault::ServerSilent { .. } if seen.arrival == Arrival::Nothing => Duration::ZERO,
        NetworkFault::Stalled { .. } => REPLACE_STALLED,
        NetworkFault::RouteBroken { server, peer_server, .. } if may_both_move && server < peer_server => CHANGE_SECOND,
        _ => CHANGE_FIRST,
    }
}

/// `None` if the ring would gain nothing by losing this node, or would lose data.
fn yield_delay(seen: &Observations, history: History, is_link_down: bool) -> Option<Duration> {
    if history.is_yielding {
        let has_cause = is_link_down || silent_peers(seen).any(|(_, peer)| peer.witnesses > 0 && !peer.is_cut_off);
        return has_cause.then_some(Duration::ZERO);
    }

    if !seen.has_heartbeats || seen.peers.is_empty() || seen.has_last_replica {
        return None;
    }

    if is_link_down {
        return Some(YIELD_FOR_LINK);
    }

    // Only a node that is alone with its fault yields, because otherwise the fault would remain.
    let witnesses_needed = answers(&seen.here).max(1);
    let peers = silent_peers(seen).filter(|(_, peer)| peer.witnesses >= witnesses_needed && !peer.is_cut_off);
    let servers = peers.filter_map(|(_, peer)| peer.server.as_ref()).filter(|server| **server != seen.here.server);
    let is_first = *servers.min()? < seen.here.server;

    seen.here.jetstream.then_some(if is_first { YIELD_FIRST } else { YIELD_SECOND })
}
