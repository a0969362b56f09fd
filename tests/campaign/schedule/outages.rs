//! Generates outages: several or all nodes stop and return in any order, and one of them finds its files spoiled. Or
//! one node's disk fails while it runs, or the ring shrinks and grows again.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use super::LEASE;

/// Maximum number of nodes that stop a second time in one outage.
const RELAPSES_MAX: usize = 2;
/// A level that was lowered rises again after 10 s.
const TIME_TO_RISE: Duration = Duration::from_secs(11);

/// The pattern of an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// All nodes but one crash. The last evicts them, then stops and loses its disk. All start again.
    LastNodeLosesDisk,
    /// All nodes crash. One gets back a copy of its files that is under a second old, and starts long before the rest.
    OldDiskReturnsFirst,
    Random,
    /// The disk of a running node fails for a while. Every second time, all nodes crash or drain meanwhile.
    FailingDisk(DiskFault),
    /// All nodes but one or two leave for good. Then new machines take their names.
    Resize,
}

/// A fault of a running node's disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskFault {
    Full,
    /// Each sync takes up to 1.5 s.
    Slow,
    /// Syncs hang, while writes return.
    Stalled,
}

/// What happens to a stopped node's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    Lost,
    /// Replaced by the copy of the latest [`Act::Copy`].
    RolledBack,
    /// Replaced by a copy from the node's first seconds in the round.
    RolledBackFar,
    /// Some files end early. The seed selects the files and the offsets.
    Truncated {
        seed: u64,
    },
    /// Some files have wrong bytes.
    Overwritten {
        seed: u64,
    },
    /// Some files are gone.
    PartlyLost {
        seed: u64,
    },
}

/// One step of an outage, with the node that it applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Act {
    /// Copies the files of a running node.
    Copy(String),
    Kill(String),
    /// Begins a drain. The next act on the same node waits for its end.
    Drain(String),
    /// Drains a node for good, waits for its exit, and deletes its files.
    Retire(String),
    Spoil(String, Damage),
    FailDisk(String, DiskFault),
    RepairDisk(String, DiskFault),
    Start(String),
    Wait(Duration),
}

impl Outage {
    /// The acts of this outage in a ring of `nodes`. All nodes run again at its end.
    pub fn script(self, nodes: &[String], rng: &mut StdRng) -> Vec<Act> {
        let mut others = nodes.to_vec();
        others.shuffle(rng);
        let bad = others.pop().unwrap();

        match self {
            Self::LastNodeLosesDisk => last_node_loses_disk(&bad, &others, rng),
            Self::OldDiskReturnsFirst => old_disk_returns_first(&bad, &others, rng),
            Self::Random => random(&bad, &others, rng),
            Self::FailingDisk(fault) => failing_disk(&bad, &others, fault, rng),
            Self::Resize => resize(&others, rng),
        }
    }
}

fn resize(others: &[String], rng: &mut StdRng) -> Vec<Act> {
    let leaving = &others[usize::from(rng.random_ratio(1, 3))..];
    let mut acts: Vec<_> = leaving.iter().cloned().map(Act::Retire).collect();

    acts.push(Act::Wait(LEASE * 2));
    acts.extend(leaving.iter().flat_map(|node| [Act::Start(node.clone()), pause(rng)]));
    acts.push(Act::Wait(TIME_TO_RISE));
    acts
}

fn last_node_loses_disk(bad: &str, others: &[String], rng: &mut StdRng) -> Vec<Act> {
    let mut acts: Vec<_> = others.iter().cloned().map(Act::Kill).collect();

    acts.extend([Act::Wait(LEASE * 3), stop(bad, rng), Act::Spoil(bad.to_owned(), Damage::Lost)]);
    acts.push(Act::Start(bad.to_owned()));
    acts.extend(others.iter().cloned().map(Act::Start));
    acts
}

fn old_disk_returns_first(bad: &str, others: &[String], rng: &mut StdRng) -> Vec<Act> {
    let age = Duration::from_millis(rng.random_range(500..900));
    let mut acts = vec![Act::Copy(bad.to_owned()), Act::Wait(age), Act::Kill(bad.to_owned())];

    acts.extend(others.iter().cloned().map(Act::Kill));
    acts.extend([Act::Spoil(bad.to_owned(), Damage::RolledBack), Act::Start(bad.to_owned()), Act::Wait(LEASE * 9)]);
    acts.extend(others.iter().cloned().map(Act::Start));
    acts
}

fn failing_disk(bad: &str, others: &[String], fault: DiskFault, rng: &mut StdRng) -> Vec<Act> {
    // Before, while and after the node leaves the in-sync sets.
    let lasts_max_ms = *[3000, 12_000, 25_000].choose(rng).unwrap();
    let lasts = Duration::from_millis(rng.random_range(lasts_max_ms / 3..lasts_max_ms));
    let mut acts = vec![Act::FailDisk(bad.to_owned(), fault), Act::Wait(lasts)];

    let mut stopped = if rng.random_bool(0.5) { [others, &[bad.to_owned()]].concat() } else { Vec::new() };
    stopped.shuffle(rng);
    acts.extend(stopped.iter().flat_map(|node| [stop(node, rng), pause(rng)]));

    acts.push(Act::RepairDisk(bad.to_owned(), fault));

    stopped.shuffle(rng);
    acts.extend(stopped.into_iter().flat_map(|node| [Act::Start(node), pause(rng)]));
    acts
}

fn random(bad: &str, others: &[String], rng: &mut StdRng) -> Vec<Act> {
    let damage = damage(rng);
    let mut acts = Vec::new();

    if damage == Damage::RolledBack {
        let age_max_ms = *[1000, 1000, 4000, 12_000].choose(rng).unwrap();
        acts.extend([Act::Copy(bad.to_owned()), Act::Wait(Duration::from_millis(rng.random_range(100..age_max_ms)))]);
    }

    let companions = if rng.random_ratio(2, 3) { others.len() } else { rng.random_range(1..=others.len()) };
    let mut to_stop = [&others[..companions], &[bad.to_owned()]].concat();
    to_stop.shuffle(rng);

    let mut stopped: Vec<String> = Vec::new();
    let mut unused_damage = Some(damage);
    let mut relapses = 0;
    let bad_returns_first = rng.random_bool(0.5);

    while !to_stop.is_empty() || !stopped.is_empty() {
        // Most nodes stop before any returns, so that the ring has to rely on files.
        let stops = stopped.is_empty() || rng.random_ratio(5, 6);
        if stops && let Some(node) = to_stop.pop() {
            acts.extend([stop(&node, rng), pause(rng)]);
            stopped.push(node);
            continue;
        }

        let first = stopped.iter().position(|node| node == bad && bad_returns_first && unused_damage.is_some());
        let node = stopped.remove(first.unwrap_or_else(|| rng.random_range(0..stopped.len())));

        acts.extend(unused_damage.take_if(|_| node == bad).map(|damage| Act::Spoil(node.clone(), damage)));
        acts.push(Act::Start(node.clone()));

        // Up to and beyond the 11 leases after which a ring that accepts losses stops waiting.
        let is_alone = first.is_some() && !stopped.is_empty();
        acts.push(if is_alone { Act::Wait(LEASE * rng.random_range(3..15)) } else { pause(rng) });

        if relapses < RELAPSES_MAX && rng.random_ratio(1, 5) {
            // The node stops again at some point of its recovery.
            acts.push(Act::Wait(LEASE.mul_f64(rng.random_range(0.1..2.0))));
            relapses += 1;
            to_stop.push(node);
        }
    }

    acts
}

fn damage(rng: &mut StdRng) -> Damage {
    let seed = rng.random();
    let damages = [
        Damage::Lost,
        Damage::RolledBack,
        Damage::RolledBack,
        Damage::RolledBackFar,
        Damage::Truncated { seed },
        Damage::Overwritten { seed },
        Damage::PartlyLost { seed },
    ];

    *damages.choose(rng).unwrap()
}

fn stop(node: &str, rng: &mut StdRng) -> Act {
    if rng.random_ratio(2, 3) { Act::Kill(node.to_owned()) } else { Act::Drain(node.to_owned()) }
}

/// No time, less than a lease, or enough for an eviction.
fn pause(rng: &mut StdRng) -> Act {
    let leases = *[0.0, 0.0, 0.5, 2.5].choose(rng).unwrap();
    Act::Wait(LEASE.mul_f64(leases * rng.random_range(0.5..1.0)))
}

#[test]
fn an_outage_spoils_one_stopped_node_and_ends_with_all_nodes_running() {
    use rand::SeedableRng;

    let nodes = ["a", "b", "c", "d"].map(str::to_owned);
    for outage in [Outage::LastNodeLosesDisk, Outage::OldDiskReturnsFirst, Outage::Random] {
        for seed in 0..500 {
            let script = outage.script(&nodes, &mut StdRng::seed_from_u64(seed));
            let mut stopped = std::collections::BTreeSet::new();
            let mut copied = None;

            for act in &script {
                let is_possible = match act {
                    Act::Copy(node) => copied.replace(node).is_none(),
                    Act::Kill(node) | Act::Drain(node) => stopped.insert(node),
                    Act::Spoil(node, Damage::RolledBack) => stopped.contains(node) && copied == Some(node),
                    Act::Spoil(node, _) => stopped.contains(node),
                    Act::Retire(_) | Act::FailDisk(..) | Act::RepairDisk(..) => false,
                    Act::Start(node) => stopped.remove(node),
                    Act::Wait(_) => true,
                };
                assert!(is_possible, "{act:?} in {script:?}");
            }

            assert!(stopped.is_empty(), "{script:?}");
            assert_eq!(script.iter().filter(|act| matches!(act, Act::Spoil(..))).count(), 1, "{script:?}");
        }
    }
}

#[test]
fn a_failing_disk_is_repaired_before_any_node_returns() {
    use rand::SeedableRng;

    let nodes = ["a", "b", "c"].map(str::to_owned);
    let counts = (0..100).map(|seed| {
        let script = Outage::FailingDisk(DiskFault::Full).script(&nodes, &mut StdRng::seed_from_u64(seed));
        let repair = script.iter().position(|act| matches!(act, Act::RepairDisk(..))).unwrap();
        let stops = script[..repair].iter().filter(|act| matches!(act, Act::Kill(_) | Act::Drain(_))).count();

        (stops, script[repair..].iter().filter(|act| matches!(act, Act::Start(_))).count())
    });

    assert_eq!(std::collections::BTreeSet::from_iter(counts), [(0, 0), (3, 3)].into());
}
