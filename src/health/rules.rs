//! Alert rules: derives the conditions that currently hold from a node's per-second samples.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::alert::AlertKind;
use super::capacity::StateOccupancy;
use super::consumer_report::ConsumerReport;
use super::failing_calls::{CallCounts, FailingCalls};
use super::job_counts::JobCounts;
use super::missing_nodes::{MemberNames, MissingNodes};
use super::reports::NodeLoad;
use crate::types::{CollectByInsertion, NodeName};

/// Length of the sample history, in seconds.
const HISTORY_SECONDS: usize = 60;
/// The *lease margin* is the time left on the lease, and is low if under a quarter remains. Its alert needs
/// `LOW_MARGIN_SAMPLES_MIN` low samples within this many seconds, so that one late heartbeat does not raise it.
const MARGIN_WINDOW_SECONDS: usize = 15;
const LOW_MARGIN_SAMPLES_MIN: usize = 3;
/// The fraction of its memory limit above which the process is short of memory.
const MEMORY_SHORT_ABOVE: f64 = 0.9;
/// A full cache evicts constantly. It counts as too small if it evicts over 1/`EVICTED_DIVISOR` of its entries in a
/// minute.
const EVICTED_DIVISOR: u64 = 10;
/// A key is hot from this request rate, if that is also at least 1/`HOT_DIVISOR` of the node's reads.
const HOT_MIN_PER_SECOND: u64 = 1000;
const HOT_DIVISOR: u64 = 10;

/// Statistics that a service reports for alerts and the journal. Counters are cumulative since process start.
///
/// ```
/// use nats_ring::health::Vitals;
///
/// // In `Service::vitals`:
/// let mut vitals = Vitals::default();
/// vitals.entries = 1200;
/// vitals.hottest = Some(("user:1".to_owned(), 2500));
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Vitals {
    /// Entries held.
    pub entries: u64,
    /// Total size of the entries.
    pub bytes: u64,
    /// The entries that are not replicas of another node's.
    pub(crate) owned_entries: u64,
    /// The limit on `bytes`. Only the cache sets it.
    pub(crate) capacity_bytes: Option<u64>,
    /// Reads that found an entry.
    pub hits: u64,
    /// Reads that found none.
    pub misses: u64,
    /// Unexpired entries evicted to free memory.
    pub evicted: u64,
    /// The most requested key, with its requests per second.
    pub hottest: Option<(String, u64)>,
    /// The same for a few keys, highest first.
    pub(crate) hot_keys: Vec<(String, u64)>,
    /// A description of any problem with a backing database.
    pub database_trouble: Option<String>,
    /// The progress in a stream that the service consumes.
    pub consumer: Option<ConsumerReport>,
    /// Why the service cannot execute requests, although it still keeps its replicas.
    pub(crate) unable_to_serve: Option<String>,
    /// Describes the partition that is closest to its quota of state, if it is nearly full, or a recent rejection.
    pub(crate) quota_pressure: Option<String>,
    /// How much of their quota the partitions of stateful workers use.
    pub(crate) state: Option<StateOccupancy>,
    /// Describes the state that the node holds, if that does not fit in its memory.
    pub(crate) memory_shortage: Option<String>,
    /// Why timers or outgoing messages of stateful workers are overdue.
    pub(crate) state_stall: Option<String>,
    /// The calls of stateful workers.
    pub(crate) calls: CallCounts,
    /// The jobs of stateful workers, by operation.
    pub(crate) jobs: BTreeMap<String, JobCounts>,
    /// How long callers' request IDs last, if memory does not suffice for the promised time.
    pub(crate) request_id_shortage: Option<String>,
}

/// A node's view of the ring, as input to the rules.
#[derive(Debug, Clone, Default)]
pub(crate) struct RingSignals {
    /// Serving members, including draining ones.
    pub(crate) serving: BTreeSet<NodeName>,
    /// The number of nodes that are waiting to be planned.
    pub(crate) joining: usize,
    pub(crate) members: MemberNames,
    /// Number of zones with an active member.
    pub(crate) zones: usize,
    /// Number of partitions with too few in-sync replicas.
    pub(crate) under_replicated: usize,
    /// Why partitions reject requests until more nodes run.
    pub(crate) unavailability: Option<String>,
    /// Partitions owned by this node that the plan assigns to others.
    pub(crate) moves_due: usize,
    /// Total bytes that this node has sent in full syncs (transfers of a whole partition) to other replicas.
    pub(crate) full_sync_bytes: u64,
    /// Time left on the lease. `None` before the node has a lease, and after it has left.
    pub(crate) lease_margin: Option<Duration>,
    /// The full duration of a lease.
    pub(crate) lease: Duration,
    /// The reason that replicas cannot be written to the data directory.
    pub(crate) persistence_error: Option<String>,
    /// The nodes that keep failing soon after they start. Set on the coordinator only.
    pub(crate) crash_loops: Option<String>,
    /// The members' lease durations, if they differ. Set on the coordinator only.
    pub(crate) lease_difference: Option<String>,
    /// Names a sidecar whose settings differ from this one's.
    pub(crate) settings_difference: Option<String>,
    /// Where the files are that the node moved aside, or that an earlier ring has left under another node name.
    pub(crate) unused_files: Option<String>,
    /// The reason that the last write to the journal failed.
    pub(crate) journal_error: Option<String>,
    /// The reason that the node cannot be reached over NATS.
    pub(crate) self_probe_failure: Option<String>,
    /// The fault of the network that makes this node's requests fail.
    pub(crate) network_fault: Option<String>,
    /// The reason that the node has recently changed server.
    pub(crate) server_departure: Option<String>,
    /// The recent failures of the service's hooks.
    pub(crate) hook_failures: Option<String>,
    /// Describes the node's share of the ring, if that does not fit in its memory.
    pub(crate) excess_share: Option<String>,
    /// The reason that the node has withdrawn from the ring.
    pub(crate) withdrawal_reason: Option<String>,
    /// The reason that the file of HTTP tokens cannot be reloaded.
    pub(crate) token_file_error: Option<String>,
    /// Why the failure of one NATS server would lose published messages.
    pub(crate) weak_stream: Option<String>,
}

/// One second's sample.
struct AlertSample {
    is_margin_low: bool,
    evicted: u64,
    reads: u64,
    /// `moves_due` and `full_sync_bytes`. If neither changes between samples, the moves have stalled.
    move_progress: (usize, u64),
}

/// Evaluates the rules over the last minute of samples.
#[derive(Default)]
pub(crate) struct AlertRules {
    /// Newest first.
    history: VecDeque<AlertSample>,
    missing_nodes: MissingNodes,
    failing_calls: FailingCalls,
}

impl AlertRules {
    /// Returns the conditions that hold, each with its detail text. Call once a second.
    pub(crate) fn conditions(
        &mut self,
        ring: &RingSignals,
        vitals: &Vitals,
        load: &NodeLoad,
    ) -> BTreeMap<AlertKind, String> {
        self.history.truncate(HISTORY_SECONDS);
        self.history.push_front(AlertSample {
            is_margin_low: ring.lease_margin.is_some_and(|margin| margin < ring.lease / 4),
            evicted: vitals.evicted,
            reads: vitals.hits + vitals.misses,
            move_progress: (ring.moves_due, ring.full_sync_bytes),
        });

        let active = ring.serving.len();
        let missing = self.missing_nodes.update(&ring.serving, &ring.members);
        let failing_calls = self.failing_calls.update(vitals.calls);
        let RingSignals { zones, under_replicated, .. } = *ring;
        let detail = |kind| match kind {
            AlertKind::PartitionsUnavailable => ring.unavailability.clone(),
            AlertKind::ClusterUnhealthy => {
                (active < missing).then(|| format!("{active} of {} nodes are active", active + missing))
            }
            AlertKind::SplitBrainRisk => (zones > 1 && active < 3).then(|| format!("{active} nodes in {zones} zones")),
            // Its advice is about full syncs, which cannot help then.
            AlertKind::UnderReplicated if ring.unavailability.is_some() => None,
            AlertKind::UnderReplicated => {
                (under_replicated > 0).then(|| format!("{under_replicated} partitions have too few in-sync replicas"))
            }
            AlertKind::MoveStuck => self.move_stuck(ring),
            AlertKind::LeaseMarginLow => self.margin_low(ring),
            AlertKind::MemoryShort => ring.excess_share.clone().or_else(|| self.memory_short(vitals, load)),
            AlertKind::RequestIdsDropped => vitals.request_id_shortage.clone(),
            AlertKind::HotKey => self.hot_key(vitals),
            AlertKind::DatabaseBehind => vitals.database_trouble.clone(),
            AlertKind::NodeDegraded => load.degraded.clone(),
            AlertKind::KeepFailing => ring.persistence_error.clone(),
            AlertKind::CrashLoop => ring.crash_loops.clone(),
            AlertKind::LeasesDiffer => ring.lease_difference.clone(),
            AlertKind::SettingsDiffer => ring.settings_difference.clone(),
            AlertKind::UnusedFiles => ring.unused_files.clone(),
            AlertKind::JournalFailing => ring.journal_error.clone(),
            AlertKind::SelfProbeFailing => ring.self_probe_failure.clone(),
            AlertKind::NetworkFault => ring.network_fault.clone(),
            AlertKind::ServerAvoided => ring.server_departure.clone(),
            AlertKind::HookFailing => ring.hook_failures.clone(),
            AlertKind::ServiceDown => ring.withdrawal_reason.clone().or_else(|| vitals.unable_to_serve.clone()),
            AlertKind::CallsFailing => failing_calls.clone(),
            AlertKind::ConsumerLag => vitals.consumer.as_ref()?.describe_excessive_lag(),
            AlertKind::ConsumerStalled => vitals.consumer.as_ref()?.stalled.clone(),
            AlertKind::ConsumerMissed => vitals.consumer.as_ref()?.recently_missed.clone(),
            AlertKind::StreamUnsafe => {
                ring.weak_stream.clone().or_else(|| vitals.consumer.as_ref()?.weak_letter_stream.clone())
            }
            AlertKind::StateQuota => vitals.quota_pressure.clone(),
            AlertKind::StateStalled => vitals.state_stall.clone(),
            AlertKind::TokensInvalid => ring.token_file_error.clone(),
        };

        AlertKind::ALL.iter().filter_map(|kind| Some((*kind, detail(*kind)?))).collect_by_insertion()
    }

    fn move_stuck(&self, RingSignals { moves_due, full_sync_bytes, .. }: &RingSignals) -> Option<String> {
        let stalled = *moves_due > 0 && self.history.get(1)?.move_progress == (*moves_due, *full_sync_bytes);
        stalled.then(|| format!("{moves_due} partitions are waiting to move to other nodes, with no progress"))
    }

    fn margin_low(&self, ring: &RingSignals) -> Option<String> {
        let low_samples = self.history.iter().take(MARGIN_WINDOW_SECONDS).filter(|sample| sample.is_margin_low).count();
        (low_samples >= LOW_MARGIN_SAMPLES_MIN).then(|| match ring.lease_margin {
            Some(Duration::ZERO) => "the node is suspended: JetStream is not acknowledging its heartbeats".to_owned(),
            _ => format!("heartbeats are late: the remaining lease repeatedly fell below {:?}", ring.lease / 4),
        })
    }

    fn memory_short(&self, vitals: &Vitals, load: &NodeLoad) -> Option<String> {
        if vitals.memory_shortage.is_some() {
            return vitals.memory_shortage.clone();
        }

        if load.memory > MEMORY_SHORT_ABOVE {
            return Some(format!("the process uses {:.0} % of its memory limit", load.memory * 100.0));
        }

        let evicted = vitals.evicted.saturating_sub(self.history.back()?.evicted);
        let entries = vitals.entries;
        (evicted > entries / EVICTED_DIVISOR)
            .then(|| format!("{evicted} live entries were evicted in the last minute; the node holds {entries}"))
    }

    fn hot_key(&self, vitals: &Vitals) -> Option<String> {
        let (key, per_second) = vitals.hottest.as_ref()?;
        let reads = self.history.front()?.reads.saturating_sub(self.history.get(1)?.reads);
        (*per_second >= HOT_MIN_PER_SECOND.max(reads / HOT_DIVISOR))
            .then(|| format!("{per_second} requests per second for '{key}'"))
    }
}
