//! Collects the state of the ring for `status` and `nodes`: the bucket's records, the nodes' own reports and their
//! alerts. This works even if no node responds.

use std::collections::BTreeMap;
use std::time::Duration;

use super::alerts;
use super::reachability::{move_to_node, unreachable_nodes};
use crate::admin::{
    Admin, ConfigView, NodeOverview, NodeReports, NodeState, Overview, OwnershipState, PartitionOverview,
};
use crate::cache::CacheService;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::denial::has_denial;
use crate::cli::common::exit::CliError;
use crate::connect::{ConnectError, Connection};
use crate::consumer::StreamStatus;
use crate::coord::MemberFacts;
use crate::health::{
    AlertKind, ConsumerReport, Durability, DurabilityEvidence, Health, HealthEvidence, HealthVerdict, NodeLoad,
    RingCapacity, expected_replicas,
};
use crate::http::front::queries;
use crate::state::storage_of;
use crate::types::{CollectByInsertion, Consistency, NodeName, ReplicationSettings};

/// How long to watch lease renewals when no owner responds. A node is suspect after half a lease without a renewal, so
/// this suffices for leases of up to twice this duration.
const UNRESPONSIVE_OBSERVE_TIME: Duration = Duration::from_secs(5);
/// Half of the longest lease.
const CONCLUSIVE_OBSERVE_TIME: Duration = Duration::from_secs(30);

pub(super) struct RingSurvey {
    pub(super) overview: Overview,
    pub(super) reports: NodeReports,
    /// Otherwise all nodes are silent, whether or not they run.
    pub(super) may_query_nodes: bool,
    pub(super) health: Health,
    /// Partitions that have an owner, but too few in-sync replicas for the ring's consistency level.
    pub(super) below_consistency: usize,
    /// Whether the user has chosen no consistency level.
    pub(super) follows_size: bool,
    /// The facts that each live member announces.
    pub(super) members: Vec<(NodeName, MemberFacts)>,
    /// A stream that captures the ring's subjects, and the owners that do not respond.
    pub(super) request_failures: Vec<String>,
    /// The progress in a consumed stream, if no node is running to report it.
    pub(super) stored_stream: Option<StreamStatus>,
}

impl RingSurvey {
    /// Watches lease renewals for up to `observe`.
    pub(super) async fn take(client: &ClientArgs, observe: Duration) -> Result<Self, CliError> {
        let surveyed = match client.open_connection(&client.connect_options()?).await {
            Ok(connection) => Self::query(&connection, client, observe).await,
            // Querying a node would only wait for NATS a second time.
            Err(error @ ConnectError::Unreachable { .. }) => return Err(error.into()),
            Err(error) => Err(error.into()),
        };

        match surveyed {
            Ok(survey) => Ok(survey),
            Err(failure) => Err(client.with_node_status(failure).await),
        }
    }

    async fn query(connection: &Connection, client: &ClientArgs, observe: Duration) -> Result<Self, CliError> {
        let admin = client.admin_over(connection).await?;
        let mut survey = Self::query_once(&admin, connection, client, observe).await?;

        // The fault may lie with this command's own server.
        if let Some(silent) = survey.overview.nodes.iter().find(|node| survey.reports.silent.contains(&node.node))
            && move_to_node(connection, &client.platform, silent).await
        {
            survey = Self::query_once(&admin, connection, client, observe).await?;
        }

        // Waiting for an unresponsive owner takes longer than its failover.
        if !survey.request_failures.is_empty()
            && admin.overview(Duration::ZERO).await?.plan_version != survey.overview.plan_version
        {
            survey = Self::query_once(&admin, connection, client, observe).await?;
        }

        if survey.health.load.is_empty() {
            survey.stored_stream = StreamStatus::read(connection, &client.platform).await.unwrap_or_default();
        }

        Ok(survey)
    }

    async fn query_once(
        admin: &Admin,
        connection: &Connection,
        client: &ClientArgs,
        observe: Duration,
    ) -> Result<Self, CliError> {
        let (mut overview, mut details) = admin.detailed_overview(observe).await?;

        let operations: Vec<&str> = CacheService::commands().into_iter().chain(queries()).collect();
        let (reports, capturing_stream, unreachable, health) = tokio::join!(
            admin.query_nodes(&overview),
            admin.answering_stream(&operations),
            unreachable_nodes(connection, client, &overview),
            alerts::health_or_default(client)
        );

        // If all nodes have crashed, none is left to evict them, so observe the leases directly.
        let all_silent = overview.nodes.iter().all(|node| node.owned == 0 || reports.silent.contains(&node.node));
        if observe.is_zero() && !reports.silent.is_empty() && all_silent {
            (overview, details) = admin.detailed_overview(UNRESPONSIVE_OBSERVE_TIME).await?;
        }

        // For this user, the leases are the only evidence that any node runs.
        let may_query_nodes = !has_denial(&format!("{}.node.", client.platform));
        if !may_query_nodes && !overview.observed {
            (overview, details) = admin.detailed_overview(CONCLUSIVE_OBSERVE_TIME).await?;
        }

        let mut request_failures = Vec::from_iter(capturing_stream.iter().map(ToString::to_string).chain(unreachable));
        request_failures.extend(details.dispute.map(|dispute| client.platform.add_to_commands(&dispute)));

        overview.warnings.extend(health.alerts.iter().filter(|alert| alert.is_active()).map(alerts::line));
        overview.warnings.extend_from_slice(&request_failures);

        let below_consistency = match overview.config.consistency {
            Consistency::Eventual => 0,
            Consistency::Quorum | Consistency::Strong => details.below_consistency,
        };

        Ok(Self {
            overview,
            reports,
            may_query_nodes,
            health,
            below_consistency,
            follows_size: details.follows_size,
            members: details.members,
            request_failures,
            stored_stream: None,
        })
    }

    /// The reports of the nodes that consume a stream.
    pub(super) fn consumer_reports(&self) -> BTreeMap<&NodeName, &ConsumerReport> {
        self.current_loads().filter_map(|load| Some((&load.node, load.consumer.as_ref()?))).collect_by_insertion()
    }

    /// Leaves out the report of a node that has just failed, which is out of date.
    pub(super) fn current_loads(&self) -> impl Iterator<Item = &NodeLoad> {
        let responding = self.names(|node| {
            let is_unresponsive = self.may_query_nodes && self.reports.silent.contains(&node.node);
            node.state.is_live() && node.state != NodeState::Suspect && !is_unresponsive
        });

        self.health.load.iter().filter(move |load| responding.contains(&&load.node))
    }

    pub(super) fn verdict(&self) -> HealthVerdict {
        let overview = &self.overview;
        let failed = self.names(|node| self.has_failed(node));

        let evidence = HealthEvidence {
            partitions: overview.partitions.len(),
            unserved: overview.partitions.iter().filter(|partition| !self.is_served(partition)).count(),
            below_consistency: self.below_consistency,
            missing_replicas: self.missing_replicas(failed.len()),
            moving: overview.partitions.iter().filter(|partition| partition.state == OwnershipState::Moving).count(),
            consistency: overview.config.consistency,
            configured_replicas: overview.config.replicas.get(),
            is_paused: overview.config.paused,
            serving: self.names(|node| matches!(node.state, NodeState::Active | NodeState::Draining)),
            failed,
            suspended: self.reports.suspended.iter().map(|entry| &entry.node).collect(),
            awaited: overview.places_kept.iter().map(|reservation| &reservation.node).collect(),
            alerts: &self.health.alerts,
            request_failures: self.request_failures.clone(),
        };

        evidence.verdict()
    }

    /// `None` unless a stateful node has reported.
    pub(super) fn capacity(&self) -> Option<RingCapacity> {
        RingCapacity::of(self.current_loads().filter_map(|load| load.state.as_ref()), self.overview.partitions.len())
    }

    /// `None` unless the ring has a live stateful node.
    pub(super) fn durability(&self) -> Option<Durability> {
        let ConfigView { replicas, consistency, on_loss, .. } = self.overview.config;
        let suspects = self.names(|node| node.state == NodeState::Suspect);

        let mut nodes = BTreeMap::new();

        for (node, facts) in &self.members {
            nodes.insert(node, storage_of(&facts.service, facts.has_write_ahead_log)?);
        }

        let count_replicas = |partition: &PartitionOverview| match self.is_served(partition) {
            true => partition.replicas.iter().filter(|node| !suspects.contains(node)).count(),
            false => 0,
        };

        let evidence = DurabilityEvidence {
            ring: &self.overview.ring,
            nodes,
            settings: ReplicationSettings { replicas, consistency, on_loss },
            follows_size: self.follows_size,
            fewest_replicas: self.overview.partitions.iter().map(count_replicas).min()?,
            alerts: &self.health.alerts,
        };

        evidence.durability()
    }

    /// Whether the node is suspended, and does not serve with its replicas' confirmation either.
    pub(super) fn has_stopped_serving(&self, node: &NodeName) -> bool {
        self.reports.suspended.iter().any(|entry| entry.node == *node && !entry.suspended.serves_with_copies)
    }

    fn names(&self, is_selected: impl Fn(&NodeOverview) -> bool) -> Vec<&NodeName> {
        self.overview.nodes.iter().filter(|node| is_selected(node)).map(|node| &node.node).collect()
    }

    fn has_failed(&self, node: &NodeOverview) -> bool {
        let mut own_alerts = self.health.alerts.iter().filter(|alert| alert.node.as_ref() == Some(&node.node));
        let is_withdrawn = own_alerts.any(|alert| alert.is_active() && alert.name == AlertKind::ServiceDown.name());

        matches!(node.state, NodeState::Evicted | NodeState::Suspect) && !is_withdrawn
    }

    fn is_served(&self, partition: &PartitionOverview) -> bool {
        let owner = self.overview.nodes.iter().find(|node| Some(&node.node) == partition.owner.as_ref());

        matches!(partition.state, OwnershipState::Owned | OwnershipState::Moving)
            && owner.is_some_and(|owner| owner.state != NodeState::Suspect && !self.has_stopped_serving(&owner.node))
    }

    fn missing_replicas(&self, failed_nodes: usize) -> usize {
        let configured = self.overview.config.replicas.get();
        let active_nodes = self.names(|node| node.state == NodeState::Active).len();
        let expected = expected_replicas(configured, active_nodes, failed_nodes);

        let service_replicates = self.overview.copies_wanted >= configured.min(active_nodes);
        if expected <= 1 || !service_replicates {
            return 0;
        }

        let partitions = self.overview.partitions.iter();
        partitions.filter(|partition| partition.under_replicated || partition.replicas.len() < expected).count()
    }
}
