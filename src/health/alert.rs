//! Alert kinds and one node's alert state. A persistent condition raises an alert, which stays listed for an hour after
//! it is resolved.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{NodeName, Time, truncate};

/// How long a resolved alert is listed.
pub(super) const ALERT_RETENTION: Duration = Duration::from_secs(3600);
/// A condition must be absent this long before its alert is resolved.
const RESOLVE_DELAY: Duration = Duration::from_secs(5);
/// Length at which an alert's detail text is cut. It may quote a long error from a database or service.
const DETAIL_MAX_CHARS: usize = 300;

/// Defines [`AlertKind`], its list and its names from one table, so that no kind can be missing from `ALL`.
macro_rules! alert_kinds {
    ($(#[$attribute:meta])* pub enum AlertKind { $($(#[$doc:meta])* $kind:ident = $name:literal,)+ }) => {
        $(#[$attribute])*
        pub enum AlertKind {
            $($(#[$doc])* $kind,)+
        }

        impl AlertKind {
            /// All alert kinds.
            pub const ALL: &[Self] = &[$(Self::$kind,)+];

            /// The name used in JSON, logs and metrics.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                }
            }
        }
    };
}

alert_kinds! {
    /// The condition that an alert reports.
    ///
    /// ```no_run
    /// use nats_ring::health::AlertKind;
    ///
    /// # async fn example(ring: nats_ring::Ring) -> Result<(), nats_ring::BoxError> {
    /// for alert in ring.health().alerts {
    ///     if alert.is_active() && alert.name == AlertKind::HotKey.name() {
    ///         println!("{}", alert.detail);
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    #[non_exhaustive]
    pub enum AlertKind {
        /// Partitions reject requests until a stopped node returns, or an operator acts.
        PartitionsUnavailable = "partitions-unavailable",
        /// Under half of the nodes are active.
        ClusterUnhealthy = "cluster-unhealthy",
        /// Fewer than three nodes are active and they are in different zones, so neither zone has a quorum if the
        /// network between them fails.
        SplitBrainRisk = "split-brain-risk",
        /// Partitions have too few replicas.
        UnderReplicated = "under-replicated",
        /// Partitions are waiting to move off a node, with no progress.
        MoveStuck = "move-stuck",
        /// A node's heartbeats are acknowledged so late that its lease repeatedly comes close to expiring.
        LeaseMarginLow = "lease-margin-low",
        /// A node is near its memory limit, evicts a large share of its entries, or has no room for its share of the
        /// ring.
        MemoryShort = "memory-short",
        /// One key accounts for much of a node's load.
        HotKey = "hot-key",
        /// A database behind the cache fails, or does not keep up.
        DatabaseBehind = "database-behind",
        /// A node is overloaded or has repeated errors.
        NodeDegraded = "node-degraded",
        /// Persistence is failing: a node cannot write to its data directory.
        KeepFailing = "keep-failing",
        /// A node keeps failing soon after it starts. The coordinator raises this alert, and the detail names the node.
        CrashLoop = "crash-loop",
        /// The nodes have different lease durations. The coordinator raises this alert.
        LeasesDiffer = "leases-differ",
        /// A node could not use files in its data directory: it has moved them aside, or they have another node name.
        UnusedFiles = "unused-files",
        /// A node cannot write its events to the journal.
        JournalFailing = "journal-failing",
        /// A node is connected to NATS, but requests do not reach it or its responses are lost.
        SelfProbeFailing = "self-probe-failing",
        /// The service's `restore`, `on_own` or `snapshot` fails on a node.
        HookFailing = "hook-failing",
        /// A node gives up its partitions because its service, such as a sidecar's worker, is down.
        ServiceDown = "service-down",
        /// A stateful worker or handler fails every call, or lets it time out.
        CallsFailing = "calls-failing",
        /// A partition of a consumed stream has too many messages that are not yet handled.
        ConsumerLag = "consumer-lag",
        /// A key, a partition or a node makes no progress in a consumed stream.
        ConsumerStalled = "consumer-stalled",
        /// The state that stateful workers keep in a partition is near its quota, or the quota rejects turns.
        StateQuota = "state-quota",
        /// Timers, sends or jobs of stateful workers keep failing or waiting, or their messages cannot be published.
        StateStalled = "state-stalled",
        /// A consumed stream has removed messages before they were handled.
        ConsumerMissed = "consumer-missed",
        /// A stream for published messages or dead letters has too few replicas, or does not keep them on disk.
        StreamUnsafe = "stream-unsafe",
        /// A node cannot reload its file of HTTP tokens, and still accepts the previous tokens.
        TokensInvalid = "tokens-invalid",
        /// Sidecars differ in the statuses and headers that they pass between callers and workers.
        SettingsDiffer = "settings-differ",
        /// A node is connected to NATS, but cannot exchange messages with another node or with the ring's bucket.
        NetworkFault = "network-fault",
        /// A node has recently left a NATS server because of a fault of that server or its routes.
        ServerAvoided = "server-avoided",
        /// A node has too little memory to keep callers' request IDs for 60 s, so a late retry is executed again.
        RequestIdsDropped = "request-ids-dropped",
    }
}

impl AlertKind {
    /// Whether the alert concerns the whole ring, in which case every node raises it.
    pub(crate) const fn is_about_ring(self) -> bool {
        matches!(
            self,
            Self::PartitionsUnavailable | Self::ClusterUnhealthy | Self::SplitBrainRisk | Self::UnderReplicated
        )
    }

    /// How long the condition must hold to raise the alert: longer than during a normal start, failover or rolling
    /// restart.
    const fn raise_delay(self) -> Duration {
        Duration::from_secs(match self {
            Self::SplitBrainRisk | Self::UnderReplicated | Self::MoveStuck => 60,
            Self::ClusterUnhealthy | Self::MemoryShort | Self::HotKey | Self::DatabaseBehind => 10,
            // These conditions are already measured over a time window.
            Self::LeaseMarginLow | Self::NodeDegraded | Self::NetworkFault | Self::ServerAvoided => 0,
            Self::KeepFailing | Self::UnusedFiles => 1,
            Self::CrashLoop | Self::LeasesDiffer | Self::SettingsDiffer => 0,
            Self::PartitionsUnavailable => 3,
            Self::JournalFailing => 10,
            Self::SelfProbeFailing => 1,
            Self::HookFailing | Self::ServiceDown | Self::CallsFailing => 0,
            Self::ConsumerLag | Self::ConsumerStalled | Self::StateStalled => 10,
            Self::StateQuota | Self::ConsumerMissed | Self::StreamUnsafe | Self::RequestIdsDropped => 0,
            // A reload can find a file that is still being written.
            Self::TokensInvalid => 2,
        })
    }

    const fn resolve_delay(self) -> Duration {
        match self {
            // It fails the ring's health check, and ends only with proof that messages pass.
            Self::NetworkFault => Duration::ZERO,
            _ => RESOLVE_DELAY,
        }
    }

    const fn hint(self) -> &'static str {
        match self {
            Self::PartitionsUnavailable => {
                "'nats-ring status' says which nodes to start or repair, and what else you can do"
            }
            Self::ClusterUnhealthy => "find the evicted nodes with 'nats-ring nodes' and restart them",
            Self::SplitBrainRisk => {
                "restart any failed node, or add one in a third zone; if two zones are disconnected, neither has a quorum"
            }
            Self::UnderReplicated => {
                "check sync progress with 'nats-ring status'; if it is slow, check --copy-rate and the nodes' load"
            }
            Self::MoveStuck => "search the node's log for 'move abandoned' or 'full sync abandoned' to find the reason",
            Self::LeaseMarginLow => "check the NATS servers, their disks and the network, or set a longer --lease",
            Self::MemoryShort => "increase --memory together with the container's memory limit, or add nodes",
            Self::RequestIdsDropped => "increase --memory, or send request IDs only with writes that must not repeat",
            Self::HotKey => "spread reads of the key with --near-cache or 'nats-ring read-from any'",
            Self::DatabaseBehind => {
                "check the database; until it recovers, writes queue in memory and uncached keys may fail to load"
            }
            Self::NodeDegraded => "give the node more CPU or memory, add nodes, or check its log for errors",
            Self::KeepFailing => {
                "check free space and permissions of --data-dir, and the limit on open files; add space while the nodes \
                 run, because the files of a cache, or of a node with --sync=false, lack the writes since its log failed"
            }
            Self::UnusedFiles => {
                "for a directory DIR of unused files: if a cache lacks entries, run 'nats-ring restore DIR'; if \
                 workers' state is missing and at least two nodes have such files, stop all nodes, replace each node's \
                 files with its unused ones, delete the ring's bucket, and start a node that has none last, with an \
                 empty directory; if partitions then wait for that node, stop it and run 'nats-ring forget NODE'. That \
                 undoes later writes in all partitions, so keep a copy of the current files. Delete DIR once nothing \
                 is missing. For the files of another --node: to return to their data, stop all nodes, delete the \
                 ring's bucket, and start the nodes under their former names; otherwise delete those files"
            }
            Self::CrashLoop => "read the log of the failing node; if it will not return, run 'nats-ring forget NODE'",
            Self::LeasesDiffer => "restart nodes until all have the same --lease",
            Self::SettingsDiffer => "restart sidecars until all have the same flags",
            Self::JournalFailing => "check JetStream, the NATS account's storage quota and this user's permissions",
            Self::SelfProbeFailing => "check the permissions and max_subscriptions of the node's NATS user",
            Self::NetworkFault => "check the named link or node, and list all NATS servers in --nats",
            Self::ServerAvoided => "check the named NATS servers and their routes; other clients may still use them",
            Self::HookFailing => "find the error in the node's log; if a deployment caused it, roll the node back",
            Self::ServiceDown => {
                "read the worker's log and restart it; the node serves again when the worker is healthy"
            }
            Self::CallsFailing => "find the error in the worker's log; if a deployment caused it, roll the worker back",
            Self::ConsumerLag => "add nodes, raise --concurrency, or look for a slow or very busy key",
            Self::ConsumerStalled => {
                "fix the cause; only if a message fails by its own fault, use 'nats-ring stream skip SEQUENCE' or \
                 --dead-letter"
            }
            Self::StreamUnsafe => "give the stream file storage, and three replicas on a cluster",
            Self::StateQuota => "raise --state-quota on all nodes, or --memory if that is not set",
            Self::ConsumerMissed => {
                "fix the cause; after a restore, a worker that recognises repeats can catch up with 'nats-ring stream \
                 replay --from oldest', unless the ring has --state or reads by partition; otherwise publish the \
                 messages whose effects are missing again, which makes them new for every consumer"
            }
            Self::StateStalled => {
                "fix the cause; 'nats-ring state get KEY' shows the details, and 'nats-ring state list --failing' any keys that fail"
            }
            Self::TokensInvalid => "correct the file of --http-tokens; until then, the previous tokens stay valid",
        }
    }
}

/// An alert that is active, or was within the last hour. See [`Health`](super::Health) for an example.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Alert {
    /// An [`AlertKind::name`]. Nodes of later versions may report other names.
    pub name: String,
    /// The affected node, or `None` for the whole ring.
    pub node: Option<NodeName>,
    /// Seconds since it was last raised.
    pub raised_seconds_ago: u64,
    /// `None` while it is active.
    pub resolved_seconds_ago: Option<u64>,
    /// How many times it has been raised while listed.
    pub times: u32,
    /// The latest observation.
    pub detail: String,
    /// Suggested action for the operator.
    pub hint: String,
}

impl Alert {
    /// Whether its condition still holds.
    pub fn is_active(&self) -> bool {
        self.resolved_seconds_ago.is_none()
    }
}

/// A transition of an alert.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum AlertChange {
    /// With the detail text.
    Raised(AlertKind, String),
    /// With the time for which the alert was active.
    Resolved(AlertKind, Duration),
}

/// An alert that is active, or resolved but still listed.
struct RaisedAlert {
    raised_at: Time,
    /// When its condition last held.
    last_seen_at: Time,
    is_active: bool,
    times: u32,
    detail: String,
}

/// One node's alerts. Holds one entry per kind, so its size is bounded however often alerts flap.
#[derive(Default)]
pub(crate) struct AlertTracker {
    /// Since when each current condition has held without interruption.
    condition_since: BTreeMap<AlertKind, Time>,
    raised: BTreeMap<AlertKind, RaisedAlert>,
}

impl AlertTracker {
    /// Updates the alerts from all conditions that currently hold, each with its detail text.
    pub(crate) fn update(&mut self, now: Time, conditions: &BTreeMap<AlertKind, String>) -> Vec<AlertChange> {
        self.condition_since.retain(|kind, _| conditions.contains_key(kind));
        let mut changes: Vec<_> =
            conditions.iter().filter_map(|(kind, detail)| self.observe(now, *kind, detail)).collect();
        for (kind, alert) in &mut self.raised {
            if alert.is_active
                && !conditions.contains_key(kind)
                && now.since(alert.last_seen_at) >= kind.resolve_delay()
            {
                alert.is_active = false;
                changes.push(AlertChange::Resolved(*kind, alert.last_seen_at.since(alert.raised_at)));
            }
        }

        self.raised.retain(|_, alert| now.since(alert.last_seen_at) < ALERT_RETENTION);
        changes
    }

    fn observe(&mut self, now: Time, kind: AlertKind, detail: &str) -> Option<AlertChange> {
        let detail = truncate(detail, DETAIL_MAX_CHARS);
        let since = *self.condition_since.entry(kind).or_insert(now);
        match self.raised.get_mut(&kind) {
            Some(alert) if alert.is_active => {
                alert.last_seen_at = now;
                alert.detail = detail;
                None
            }
            _ if now.since(since) < kind.raise_delay() => None,
            previous => {
                let times = previous.map_or(1, |previous| previous.times + 1);
                self.raised.insert(
                    kind,
                    RaisedAlert { raised_at: now, last_seen_at: now, is_active: true, times, detail: detail.clone() },
                );

                Some(AlertChange::Raised(kind, detail))
            }
        }
    }

    /// The latest observation of an alert, if it is active.
    pub(crate) fn active_detail(&self, kind: AlertKind) -> Option<&str> {
        self.raised.get(&kind).filter(|alert| alert.is_active).map(|alert| alert.detail.as_str())
    }

    /// Lists the alerts as reported by `node`.
    pub(crate) fn list(&self, now: Time, node: &NodeName) -> Vec<Alert> {
        let to_alert = |(kind, alert): (&AlertKind, &RaisedAlert)| Alert {
            name: kind.name().to_owned(),
            node: (!kind.is_about_ring()).then(|| node.clone()),
            raised_seconds_ago: now.since(alert.raised_at).as_secs(),
            resolved_seconds_ago: (!alert.is_active).then(|| now.since(alert.last_seen_at).as_secs()),
            times: alert.times,
            detail: alert.detail.clone(),
            hint: kind.hint().to_owned(),
        };

        self.raised.iter().map(to_alert).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_persistent_condition_is_raised_once_survives_a_gap_and_is_listed_for_an_hour() {
        let mut tracker = AlertTracker::default();
        let node = NodeName::new("a").unwrap();
        let hot = BTreeMap::from([(AlertKind::HotKey, "k".to_owned())]);
        let mut changes = Vec::new();
        let mut listed = Vec::new();

        for second in 0..4000 {
            let now = Time::ZERO + Duration::from_secs(second);
            let holds = matches!(second, 0..=5 | 20..=40 | 43..=50);
            let changed = tracker.update(now, &if holds { hot.clone() } else { BTreeMap::new() });

            changes.extend(changed.into_iter().map(|change| (second, change)));
            listed.extend(tracker.list(now, &node).iter().map(|_| second));
        }

        let resolved = AlertChange::Resolved(AlertKind::HotKey, Duration::from_secs(20));
        assert_eq!(changes, [(30, AlertChange::Raised(AlertKind::HotKey, "k".to_owned())), (55, resolved)]);
        assert_eq!(listed, (30..3650).collect::<Vec<_>>());
    }
}
