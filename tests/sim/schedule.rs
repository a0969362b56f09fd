//! Generates the schedule of faults and operator actions from the seed and its fault class.

use std::time::Duration;

use nats_ring::ring::Timing;
use nats_ring::testing::{Link, LinkShape};
use nats_ring::types::Consistency;
use rand::RngExt;
use rand::rngs::SmallRng;

use crate::generator::{FaultClass, one_of, percent};

/// A scheduled action. `who` selects the target, modulo the number of eligible nodes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Action {
    /// Starts several nodes at once.
    Join { count: usize },
    /// Drains several nodes at once. They are not restarted.
    Drain { who: usize, count: usize },
    /// Like SIGKILL. `back` and `after` say whether and when the node restarts.
    Crash { who: usize, count: usize, back: Back, after: Duration },
    /// Like SIGSTOP, for `lasts`.
    Pause { who: usize, lasts: Duration },
    /// Withdraws the node, as a sidecar does when its worker fails. It rejoins `lasts` after that has taken effect.
    Withdraw { who: usize, lasts: Duration },
    /// Stalls the node's main loop while its other tasks continue.
    Wedge { who: usize, lasts: Duration },
    /// Puts one or both of the node's connections in the state `link`.
    Cut { who: usize, wires: Wires, link: Link, lasts: Duration },
    /// Sends `count` near-simultaneous requests for one key.
    Burst { key: usize, count: usize },
    /// Puts all connections in the state `link`.
    Away { link: Link, lasts: Duration },
    /// Delays, duplicates or drops messages.
    Bus { trouble: BusTrouble, lasts: Duration },
    /// Delays the node's incoming and outgoing messages by up to `up_to`.
    SlowNode { who: usize, up_to: Duration, lasts: Duration },
    /// Gives the node's link a latency, a bandwidth or a stall. Nothing is lost.
    Shape { who: usize, outbound: LinkShape, inbound: LinkShape, lasts: Duration },
    /// Starts clients that store values of this size as fast as they can.
    LargeValues { clients: usize, bytes: usize, level: Consistency },
    /// JetStream stops responding, as during a leader election.
    Leaderless { lasts: Duration },
    /// Makes `percent` of compare-and-set operations fail as `kind` says.
    Cas { kind: CasTrouble, percent: u32, lasts: Duration },
    /// Delays, repeats or skips watch updates.
    Watch { trouble: WatchTrouble, lasts: Duration },
    /// Removes stale records.
    CleanUp,
    /// Makes the node's hooks misbehave.
    Hooks { who: usize, how: HookTrouble, lasts: Duration },
    /// An operator changes the configuration.
    Wish { wish: Wish, who: usize },
    /// The store loses the last writes it acknowledged.
    Rollback { writes: usize },
    /// Deletes and recreates the bucket. `unheard` isolates one node that long beforehand, so that it learns of the
    /// reset late.
    Reset { unheard: Option<(usize, Duration)> },
}

/// Which of a node's connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wires {
    Both,
    /// The connection for everything except heartbeats.
    Data,
    Heartbeat,
}

/// Whether and how a crashed process restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Back {
    Never,
    SameName,
    NewName,
}

/// Amounts are milliseconds or percentages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BusTrouble {
    Delay(u64),
    Duplicate(u32),
    Loss(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchTrouble {
    Lag(u64),
    Repeat(u32),
    Gap(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CasTrouble {
    Lost,
    Unanswered,
    Late,
    Conflict,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HookTrouble {
    Fail,
    Hang,
    Slow,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wish {
    Pause,
    Cordon,
    Pin,
    Nothing,
}

/// Generates the schedule, sorted by time.
pub(crate) fn draw(
    rng: &mut SmallRng,
    fault_class: FaultClass,
    timing: &Timing,
    until: Duration,
) -> Vec<(Duration, Action)> {
    let mut drawn = Vec::new();
    let mut at = Duration::from_millis(rng.random_range(1500..4000));
    while at < until {
        let planned = fault_class == FaultClass::Planned || percent(rng, 25);
        let action = if planned { draw_planned(rng) } else { draw_trouble(rng, fault_class, timing) };
        drawn.push((at, action));

        // A burst during a move causes many requests to be parked.
        if matches!(action, Action::Join { .. } | Action::Drain { .. }) && percent(rng, 25) {
            let key = rng.random_range(0..1000);
            let count = one_of(rng, &[8, 24]);
            drawn.push((at + Duration::from_millis(rng.random_range(0..400)), Action::Burst { key, count }));
        }

        // Cluster some actions, because overlapping faults expose the most defects.
        let pause = if percent(rng, 35) { rng.random_range(0..300) } else { rng.random_range(300..5000) };
        at += Duration::from_millis(pause);
    }

    drawn.sort_by_key(|(at, _)| *at);
    drawn
}

/// Adds a withdrawal shortly after about half of the actions, so that it overlaps with their effects.
pub(crate) fn add_withdrawals(rng: &mut SmallRng, timing: &Timing, schedule: &mut Vec<(Duration, Action)>) {
    let times: Vec<Duration> = schedule.iter().map(|(at, _)| *at).collect();
    for pair in times.windows(2) {
        if percent(rng, 50) {
            let at = pair[1].min(pair[0] + Duration::from_millis(rng.random_range(0..800)));
            let lasts = span(rng, timing) * rng.random_range(0..2);
            schedule.push((at, Action::Withdraw { who: rng.random_range(0..1000), lasts }));
        }
    }

    schedule.sort_by_key(|(at, _)| *at);
}

fn draw_planned(rng: &mut SmallRng) -> Action {
    let who = rng.random_range(0..1000);
    let count = one_of(rng, &[1, 1, 1, 2, 3]);
    match rng.random_range(0..10) {
        0..4 => Action::Join { count },
        4..7 => Action::Drain { who, count },
        _ => Action::Wish { wish: one_of(rng, &[Wish::Pause, Wish::Cordon, Wish::Pin, Wish::Nothing]), who },
    }
}

fn draw_trouble(rng: &mut SmallRng, fault_class: FaultClass, timing: &Timing) -> Action {
    let kinds = [FaultClass::Process, FaultClass::Network, FaultClass::Store, FaultClass::Amnesia];
    match fault_class {
        FaultClass::Planned => draw_planned(rng),
        FaultClass::Process => process(rng, timing),
        FaultClass::Network => network(rng, timing),
        FaultClass::Store => store(rng, timing),
        FaultClass::Amnesia if percent(rng, 20) => amnesia(rng, timing),
        FaultClass::Amnesia => one_of(rng, &[process as Draw, network, store])(rng, timing),
        FaultClass::OneFaultyNode | FaultClass::OneDistantNode | FaultClass::Saturated => {
            unreachable!("drawn in `link_faults`")
        }
        FaultClass::Everything => {
            // Metadata loss releases everything, so it must be rare or it would mask other faults.
            let last = if percent(rng, 5) { 4 } else { 3 };
            let kind = kinds[rng.random_range(0..last)];
            if kind == FaultClass::Amnesia { amnesia(rng, timing) } else { draw_trouble(rng, kind, timing) }
        }
    }
}

type Draw = fn(&mut SmallRng, &Timing) -> Action;

/// A random duration, from well below one lease to well above.
fn span(rng: &mut SmallRng, timing: &Timing) -> Duration {
    let factor = one_of(rng, &[0.1, 0.3, 0.6, 0.8, 1.0, 1.2, 1.5, 2.5]);
    timing.lease.mul_f64(factor * rng.random_range(0.8..1.2))
}

fn process(rng: &mut SmallRng, timing: &Timing) -> Action {
    let who = rng.random_range(0..1000);
    match rng.random_range(0..10) {
        0..3 => Action::Crash {
            who,
            count: one_of(rng, &[1, 1, 1, 2, 9]),
            back: one_of(rng, &[Back::Never, Back::SameName, Back::SameName, Back::NewName]),
            after: Duration::from_millis(rng.random_range(0..6000)),
        },
        3..6 => Action::Pause { who, lasts: span(rng, timing) },
        6 => Action::Wedge { who, lasts: span(rng, timing) },
        _ => {
            let how = one_of(rng, &[HookTrouble::Fail, HookTrouble::Slow, HookTrouble::Slow, HookTrouble::Hang]);
            Action::Hooks { who, how, lasts: Duration::from_millis(rng.random_range(500..6000)) }
        }
    }
}

fn network(rng: &mut SmallRng, timing: &Timing) -> Action {
    let who = rng.random_range(0..1000);
    let lasts = span(rng, timing);
    let links = [Link::Mute, Link::Deaf, Link::Silent, Link::Down, Link::Down];

    match rng.random_range(0..10) {
        0..4 => {
            let wires = one_of(rng, &[Wires::Both, Wires::Both, Wires::Data, Wires::Heartbeat]);
            Action::Cut { who, wires, link: one_of(rng, &links), lasts }
        }
        4..6 => Action::Bus { trouble: BusTrouble::Delay(one_of(rng, &[2, 10, 40])), lasts: lasts * 2 },
        6 => Action::Bus { trouble: BusTrouble::Duplicate(one_of(rng, &[5, 30])), lasts },
        7 => Action::Bus { trouble: BusTrouble::Loss(one_of(rng, &[1, 5, 30])), lasts },
        8 => Action::SlowNode { who, up_to: Duration::from_millis(one_of(rng, &[5, 50])), lasts: lasts * 2 },
        _ => Action::Away { link: one_of(rng, &[Link::Silent, Link::Down]), lasts },
    }
}

fn store(rng: &mut SmallRng, timing: &Timing) -> Action {
    let lasts = span(rng, timing);
    match rng.random_range(0..10) {
        0..4 => {
            let kinds =
                [CasTrouble::Lost, CasTrouble::Unanswered, CasTrouble::Late, CasTrouble::Late, CasTrouble::Conflict];
            Action::Cas { kind: one_of(rng, &kinds), percent: one_of(rng, &[5, 20, 60]), lasts: lasts * 2 }
        }
        4..6 => {
            let trouble = match rng.random_range(0..4) {
                0..2 => WatchTrouble::Lag(one_of(rng, &[5, 50, 400, 1500])),
                2 => WatchTrouble::Repeat(one_of(rng, &[5, 30])),
                _ => WatchTrouble::Gap(one_of(rng, &[2, 10])),
            };

            Action::Watch { trouble, lasts: lasts * 2 }
        }
        6..8 => Action::Leaderless { lasts },
        8 => Action::CleanUp,
        _ => Action::Away { link: Link::Down, lasts },
    }
}

fn amnesia(rng: &mut SmallRng, timing: &Timing) -> Action {
    if percent(rng, 60) {
        return Action::Rollback { writes: one_of(rng, &[1, 3, 10, 50]) };
    }

    let who = rng.random_range(0..1000);
    Action::Reset { unheard: percent(rng, 50).then(|| (who, timing.lease.mul_f64(rng.random_range(0.0..0.6)))) }
}
