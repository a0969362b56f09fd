//! The conditions of the alerts: from what a node sees each second to those that hold.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{AlertKind, NodeLoad};

/// Seconds that are looked back on.
const WINDOW: usize = 60;
/// Of the last so many seconds, so many with a low margin are no chance.
const MARGIN_WINDOW: usize = 15;
const LOW_MARGINS_MAX: usize = 3;
const MEMORY_SHORT_ABOVE: f64 = 0.9;
/// A full cache evicts all the time; it is too small where this part of its entries goes within a minute.
const EVICTED_PART: u64 = 10;
/// A key is hot from so many requests a second on, where they are this part of the node's reads.
const HOT_PER_SECOND: u64 = 1000;
const HOT_PART: u64 = 10;

/// What a service says of itself, for alerts and the journal's figures. Counters run since the process started.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Vitals {
    /// Entries held.
    pub entries: u64,
    /// What they weigh.
    pub bytes: u64,
    /// Reads that found an entry.
    pub hits: u64,
    /// Reads that found none.
    pub misses: u64,
    /// Live entries that had to make room.
    pub evicted: u64,
    /// The key that is asked for most, with its requests a second.
    pub hottest: Option<(String, u64)>,
    /// What is wrong with a database behind it.
    pub database_trouble: Option<String>,
}

/// What a node sees of the ring.
#[derive(Debug, Clone, Default)]
pub(crate) struct RingSigns {
    /// Members that serve, those that drain included.
    pub(crate) active: usize,
    /// Members that ended without having left.
    pub(crate) unreachable: usize,
    /// Of the active ones.
    pub(crate) zones: usize,
    pub(crate) under_replicated: usize,
    /// Partitions owned here that the plan gives to others.
    pub(crate) moves_due: usize,
    /// Grows while this node brings others up to date.
    pub(crate) copied_bytes: u64,
    /// `None` before the node has a lease, and after it has left.
    pub(crate) lease_margin: Option<Duration>,
    pub(crate) lease: Duration,
    /// Why its folder takes no copies.
    pub(crate) keep_trouble: Option<String>,
}

/// What is remembered of a second.
struct Second {
    is_margin_low: bool,
    evicted: u64,
    reads: u64,
    move_progress: (usize, u64),
}

#[derive(Default)]
pub(crate) struct AlertRules {
    /// The newest first.
    past: VecDeque<Second>,
}

impl AlertRules {
    /// To be called once a second: the conditions that hold, each with what was seen.
    pub(crate) fn conditions(
        &mut self,
        ring: &RingSigns,
        vitals: &Vitals,
        load: &NodeLoad,
    ) -> BTreeMap<AlertKind, String> {
        self.past.truncate(WINDOW);
        self.past.push_front(Second {
            is_margin_low: ring.lease_margin.is_some_and(|margin| margin < ring.lease / 4),
            evicted: vitals.evicted,
            reads: vitals.hits + vitals.misses,
            move_progress: (ring.moves_due, ring.copied_bytes),
        });
        let RingSigns { active, unreachable, zones, under_replicated, .. } = *ring;
        let detail = |kind| match kind {
            AlertKind::ClusterUnhealthy => {
                (active < unreachable).then(|| format!("{active} of {} nodes are active", active + unreachable))
            }
            AlertKind::SplitBrainRisk => (zones > 1 && active < 3).then(|| format!("{active} nodes in {zones} zones")),
            AlertKind::UnderReplicated => {
                (under_replicated > 0).then(|| format!("{under_replicated} partitions have too few in-sync replicas"))
            }
            AlertKind::MoveStuck => self.move_stuck(ring),
            AlertKind::LeaseMarginLow => self.margin_low(ring),
            AlertKind::MemoryShort => self.memory_short(vitals, load),
            AlertKind::HotKey => self.hot_key(vitals),
            AlertKind::DatabaseBehind => vitals.database_trouble.clone(),
            AlertKind::NodeDegraded => load.degraded.clone(),
            AlertKind::KeepFailing => ring.keep_trouble.clone(),
        };
        AlertKind::ALL.iter().filter_map(|kind| Some((*kind, detail(*kind)?))).collect()
    }

    fn move_stuck(&self, RingSigns { moves_due, copied_bytes, .. }: &RingSigns) -> Option<String> {
        let stands = *moves_due > 0 && self.past.get(1)?.move_progress == (*moves_due, *copied_bytes);
        stands.then(|| format!("{moves_due} partitions are waiting to move to other nodes, with no progress"))
    }

    fn margin_low(&self, ring: &RingSigns) -> Option<String> {
        let low = self.past.iter().take(MARGIN_WINDOW).filter(|second| second.is_margin_low).count();
        (low >= LOW_MARGINS_MAX).then(|| match ring.lease_margin {
            Some(Duration::ZERO) => "the node is suspended: JetStream is not acknowledging its heartbeats".to_owned(),
            _ => format!("heartbeats are late: the remaining lease repeatedly fell below {:?}", ring.lease / 4),
        })
    }

    fn memory_short(&self, vitals: &Vitals, load: &NodeLoad) -> Option<String> {
        if load.memory > MEMORY_SHORT_ABOVE {
            return Some(format!("the process uses {:.0} % of its memory limit", load.memory * 100.0));
        }
        let (evicted, entries) = (vitals.evicted.saturating_sub(self.past.back()?.evicted), vitals.entries);
        (evicted > entries / EVICTED_PART)
            .then(|| format!("{evicted} live entries were evicted in the last minute; the node holds {entries}"))
    }

    fn hot_key(&self, vitals: &Vitals) -> Option<String> {
        let (key, per_second) = vitals.hottest.as_ref()?;
        let reads = self.past.front()?.reads.saturating_sub(self.past.get(1)?.reads);
        (*per_second >= HOT_PER_SECOND.max(reads / HOT_PART))
            .then(|| format!("{per_second} requests per second for '{key}'"))
    }
}
