//! The `status`, `nodes` and `ring` commands: the state of the ring as a summary, per node and per partition.
//!
//! `status` and `nodes` show a [`RingSurvey`], and `ring` only the [`Overview`] of the bucket. Start at `status`.

use std::collections::BTreeMap;
use std::time::Duration;

use anstyle::{AnsiColor, Style};
use clap::Args;
use serde::Serialize;

use super::lag::{StreamLag, describe_stored_lag};
use super::survey::RingSurvey;
use super::{jobs, partition_map};
use crate::admin::{
    ConfigView, NodeOverview, NodeReports, NodeState, Overview, PartitionMove, PartitionOverview, ReservationOverview,
};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Table, TableCell};
use crate::cli::common::status_text;
use crate::consumer::StreamStatus;
use crate::health::{Durability, HealthStatus, HealthVerdict, JobCounts, NodeLoad, RingCapacity};
use crate::types::NodeName;

pub(in crate::cli) const STATUS_EXAMPLES: &str = "\
The ring is unavailable if some requests fail. It is degraded if it serves all requests, but a node
has failed, replicas are missing or an alert is active. Otherwise it is healthy. A crashed node is
listed as live until its lease expires; --observe detects the crash sooner.

Examples:
  nats-ring status
  nats-ring status --observe 3s                   # also check that all nodes renew their leases
  nats-ring status --check || alert               # exit code 11 if the ring is unavailable
  nats-ring status --check --strict               # also if it is degraded
  nats-ring status --json | jq .health
  nats-ring status --platform sessions --nats nats://nats-1:4222";
pub(in crate::cli) const NODES_EXAMPLES: &str = "\
Examples:
  nats-ring nodes
  nats-ring nodes --all                           # include nodes that have left
  nats-ring nodes --json | jq -r '.nodes[] | select(.state == \"active\") | .node'";
pub(in crate::cli) const RING_EXAMPLES: &str = "\
Each partition is shown as its owner's letter, or as a dot if it has no owner.

Examples:
  nats-ring ring
  nats-ring ring --partitions                     # owner and replicas of each partition
  nats-ring ring --color always | less -R
  nats-ring ring --json | jq '.partitions[17].owner'";

/// Maximum number of moves, and of full syncs in progress, that are listed individually.
const LISTED_MAX: usize = 8;

#[derive(Args)]
pub(in crate::cli) struct OverviewArgs {
    /// Watch lease renewals for up to this long, and report nodes that do not renew as suspect
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = crate::types::parse_duration)]
    observe: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(in crate::cli) struct StatusArgs {
    /// Exit with code 11 if the ring is unavailable
    #[arg(long)]
    check: bool,
    /// Exit with code 11 if the ring is degraded, too; implies --check
    #[arg(long)]
    strict: bool,
    #[command(flatten)]
    overview: OverviewArgs,
}

#[derive(Args)]
pub(in crate::cli) struct NodesArgs {
    /// Include nodes that have left (--json always includes them)
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    overview: OverviewArgs,
}

#[derive(Args)]
pub(in crate::cli) struct RingArgs {
    /// List each partition's owner, epoch, in-sync replicas and learners (replicas that are still syncing)
    #[arg(long)]
    partitions: bool,
    #[command(flatten)]
    overview: OverviewArgs,
}

/// Output of `status --json`.
#[derive(Serialize)]
struct StatusReport<'a> {
    ring: &'a str,
    /// Whether all requests are served, which a degraded ring does too.
    healthy: bool,
    health: HealthVerdict,
    /// Whether the plan is current and no partitions or replicas are moving.
    at_rest: bool,
    partitions: u16,
    unowned: usize,
    /// Partitions whose owner is down.
    orphaned: usize,
    /// Partitions whose owner was not seen to renew its lease.
    suspect: usize,
    /// Partitions whose owner is suspended and not serving.
    not_served: usize,
    /// Partitions that have an owner, but too few in-sync replicas for the ring's consistency level.
    below_consistency: usize,
    moving: usize,
    /// Partitions with fewer live in-sync replicas than are both configured and possible with the current nodes.
    under_replicated: usize,
    /// Partitions with replicas being synced or dropped.
    copying: usize,
    /// Replica assignments reserved for offline nodes that may return.
    #[serde(rename = "places_kept")]
    reservations: &'a [ReservationOverview],
    /// Replicas per partition: the configured number, or fewer if there are too few nodes.
    #[serde(rename = "copies_wanted")]
    target_replicas: usize,
    plan_version: u64,
    coordinator: Option<&'a NodeName>,
    config: &'a ConfigView,
    nodes: &'a [NodeOverview],
    warnings: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    consumer: Option<StreamLag>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stored_stream: Option<&'a StreamStatus>,
    /// The failures that a stateful ring's state survives.
    #[serde(skip_serializing_if = "Option::is_none")]
    durability: Option<Durability>,
    /// How full a stateful ring is.
    #[serde(skip_serializing_if = "Option::is_none")]
    capacity: Option<RingCapacity>,
    /// By operation.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    jobs: BTreeMap<&'a str, JobCounts>,
    /// Status reported by the nodes themselves.
    #[serde(flatten)]
    reports: &'a NodeReports,
    #[serde(skip)]
    may_query_nodes: bool,
}

/// Output of `nodes --json`. Fields are in the same order as in `status --json`.
#[derive(Serialize)]
struct NodesReport<'a> {
    ring: &'a str,
    health: HealthVerdict,
    nodes: &'a [NodeOverview],
    load: &'a [NodeLoad],
}

impl<'a> StatusReport<'a> {
    fn new(survey: &'a RingSurvey) -> Self {
        let RingSurvey { overview, reports, .. } = survey;
        let health = survey.verdict();

        let (suspects, others): (Vec<_>, Vec<_>) =
            overview.nodes.iter().partition(|node| node.state == NodeState::Suspect);
        let not_serving = others.iter().filter(|node| survey.has_stopped_serving(&node.node));

        Self {
            ring: overview.ring.as_str(),
            healthy: health.status != HealthStatus::Unavailable && suspects.is_empty(),
            health,
            not_served: not_serving.map(|node| node.owned).sum(),
            below_consistency: survey.below_consistency,
            at_rest: overview.plan_current && overview.moves.is_empty() && overview.copying.is_empty(),
            partitions: overview.partition_count.get(),
            unowned: overview.unowned.len(),
            orphaned: overview.orphaned.len(),
            suspect: suspects.iter().map(|node| node.owned).sum(),
            moving: overview.moves.len(),
            under_replicated: overview.under_replicated.len(),
            copying: overview.copying.len(),
            reservations: &overview.places_kept,
            target_replicas: overview.copies_wanted,
            plan_version: overview.plan_version,
            coordinator: overview.coordinator.as_ref(),
            config: &overview.config,
            nodes: &overview.nodes,
            warnings: &overview.warnings,
            consumer: StreamLag::new(survey),
            stored_stream: survey.stored_stream.as_ref(),
            durability: survey.durability(),
            capacity: survey.capacity(),
            jobs: jobs::totals(survey),
            reports,
            may_query_nodes: survey.may_query_nodes,
        }
    }
}

pub(in crate::cli) async fn status(args: StatusArgs) -> CommandResult {
    let survey = RingSurvey::take(&args.overview.client, args.overview.observe).await?;
    let summary = StatusReport::new(&survey);

    let mut output = args.overview.client.output();
    if output.json { output.document(&summary) } else { write_status(&summary, &mut output) }?;

    let passes = if args.strict { summary.health.status == HealthStatus::Healthy } else { summary.healthy };
    if (args.check || args.strict) && !passes {
        return Err(CliError::new(Code::NotSafe, format!("ring '{}' is {}", summary.ring, summary.health)).into());
    }

    Ok(())
}

/// `note` follows the verdict of a healthy ring, in place of the reasons.
fn write_verdict(ring: &str, verdict: &HealthVerdict, note: &str, output: &mut Output) -> CommandResult {
    let text = match verdict.status {
        HealthStatus::Healthy => output.paint(AnsiColor::Green.on_default().bold(), &format!("healthy{note}")),
        HealthStatus::Degraded => output.paint(AnsiColor::Yellow.on_default().bold(), &verdict.to_string()),
        HealthStatus::Unavailable => output.paint(partition_map::alarm(), &verdict.to_string()),
    };

    output.line(&format!("{ring}: {text}"))
}

fn write_status(summary: &StatusReport<'_>, output: &mut Output) -> CommandResult {
    write_verdict(summary.ring, &summary.health, if summary.at_rest { "" } else { ", rebalancing" }, output)?;

    let mut table = Table::default();
    table.row(vec!["partitions".into(), describe_partitions(summary).into()]);
    table.row(vec!["replicas".into(), describe_replicas(summary).into()]);
    if let Some(durability) = &summary.durability {
        table.row(vec!["durability".into(), durability.to_string().into()]);
    }
    if let Some(capacity) = &summary.capacity {
        table.row(vec!["capacity".into(), capacity.to_string().into()]);
    }
    for reservation in summary.reservations {
        table.row(vec!["reserved".into(), describe_reservation(reservation).into()]);
    }
    if let Some(text) = status_text::sync_summary(&summary.reports.copies_under_way) {
        table.row(vec!["syncing".into(), text.into()]);
    }
    table.row(vec!["nodes".into(), describe_node_counts(summary.nodes).into()]);
    if let Some(text) = status_text::suspended_nodes(&summary.reports.suspended) {
        table.row(vec!["suspended".into(), text.into()]);
    }
    let coordinator = summary.coordinator.map_or("none", NodeName::as_str);
    table.row(vec!["plan".into(), format!("version {}, coordinator {coordinator}", summary.plan_version).into()]);
    for (name, text) in operator_overrides(summary.ring, summary.config)
        .into_iter()
        .chain(summary.consumer.iter().flat_map(StreamLag::rows))
    {
        table.row(vec![name.into(), text.into()]);
    }
    if let Some(stored) = summary.stored_stream {
        table.row(vec!["stream".into(), format!("{}, lag {}", stored.stream, describe_stored_lag(stored)).into()]);
    }
    for (operation, counts) in &summary.jobs {
        table.row(vec!["jobs".into(), jobs::describe(operation, counts).into()]);
    }
    output.table(&table)?;
    for line in status_text::sync_lines(&summary.reports.copies_under_way, LISTED_MAX) {
        output.line(&format!("            {line}"))?;
    }
    for line in status_text::waiting_lines(summary.reports) {
        output.line(&output.paint(partition_map::alarm(), &line))?;
    }
    if !summary.may_query_nodes {
        output
            .line("NATS does not let this user query nodes; for their reports, use 'ops' of nats/permissions.conf")?;
    } else if !summary.reports.silent.is_empty() {
        let silent = status_text::names(&summary.reports.silent);
        let text =
            format!("no response from {silent} within 1 s; a crashed node is listed as active until its lease expires");
        output.line(&output.paint(AnsiColor::Yellow.on_default(), &text))?;
    }
    for warning in summary.warnings {
        output.line(&output.paint(AnsiColor::Yellow.on_default(), &format!("warning: {warning}")))?;
    }
    Ok(())
}

/// `60 of 64 have a live owner, 4 without an owner, 3 moving`.
fn describe_partitions(summary: &StatusReport<'_>) -> String {
    let live = usize::from(summary.partitions).saturating_sub(summary.unowned + summary.orphaned + summary.suspect);
    let mut text = format!("{live} of {} have a live owner", summary.partitions);
    for (count, label) in [
        (summary.unowned, "without an owner"),
        (summary.orphaned, "whose owner is down"),
        (summary.suspect, "whose owner is not renewing its lease"),
        (summary.not_served, "not served while JetStream is unavailable"),
        (summary.below_consistency, "with too few replicas for the consistency level"),
        (summary.moving, "moving"),
    ] {
        if count > 0 {
            text.push_str(&format!(", {count} {label}"));
        }
    }

    text
}

/// `2 per partition (3 configured, too few nodes), 5 under-replicated, 7 syncing; consistency quorum, on-loss wait`.
fn describe_replicas(summary: &StatusReport<'_>) -> String {
    let ConfigView { replicas, consistency, on_loss, .. } = summary.config;
    let mut text = format!("{} per partition", summary.target_replicas);

    if summary.target_replicas < replicas.get() {
        text.push_str(&format!(" ({replicas} configured, too few nodes)"));
    }

    // If no node is live, nothing is syncing: `copying` then counts replicas that are only planned.
    let syncing = if summary.nodes.iter().any(|node| node.state.is_live()) { summary.copying } else { 0 };
    for (count, label) in [(summary.under_replicated, "under-replicated"), (syncing, "syncing")] {
        if count > 0 {
            text.push_str(&format!(", {count} {label}"));
        }
    }

    format!("{text}; consistency {consistency}, on-loss {on_loss}")
}

/// `48 replicas stay assigned to node-3 for 30s after it went offline, in case it returns`.
fn describe_reservation(reservation: &ReservationOverview) -> String {
    let ReservationOverview { node, places: replicas, for_ms } = reservation;
    let duration = humantime::format_duration(Duration::from_millis(*for_ms));
    format!("{replicas} replicas stay assigned to {node} for {duration} after it went offline, in case it returns")
}

/// `3 active, 1 draining in zones a, b`.
fn describe_node_counts(nodes: &[NodeOverview]) -> String {
    let mut states: Vec<(&str, usize)> = Vec::new();
    let live: Vec<&NodeOverview> = nodes.iter().filter(|node| node.state.is_live()).collect();
    for node in &live {
        let name = node.state.as_str();
        match states.iter_mut().find(|(state, _)| *state == name) {
            Some((_, count)) => *count += 1,
            None => states.push((name, 1)),
        }
    }

    if states.is_empty() {
        return "none alive".to_owned();
    }

    if let evicted @ 1.. = nodes.iter().filter(|node| node.state == NodeState::Evicted).count() {
        states.push((NodeState::Evicted.as_str(), evicted));
    }

    let states: Vec<String> = states.into_iter().map(|(state, count)| format!("{count} {state}")).collect();
    let mut zones: Vec<&str> = live.iter().filter_map(|node| node.zone.as_deref()).collect();
    zones.sort_unstable();
    zones.dedup();

    let zones = match zones.as_slice() {
        [] => String::new(),
        [zone] => format!(" in zone {zone}"),
        zones => format!(" in zones {}", zones.join(", ")),
    };

    format!("{}{zones}", states.join(", "))
}

/// Table rows for the operator overrides in force: pause, cordons and pins.
fn operator_overrides(ring: &str, config: &ConfigView) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();

    if config.paused {
        rows.push(("paused", format!("no rebalancing until 'nats-ring resume --platform {ring}'")));
    }

    if !config.cordoned.is_empty() {
        let nodes: Vec<&str> = config.cordoned.iter().map(NodeName::as_str).collect();
        rows.push(("cordoned", nodes.join(", ")));
    }

    if !config.pins.is_empty() {
        let pins: Vec<String> = config.pins.iter().map(|(partition, node)| format!("{partition} to {node}")).collect();
        rows.push(("pinned", pins.join(", ")));
    }

    rows
}

pub(in crate::cli) async fn nodes(args: NodesArgs) -> CommandResult {
    let survey = RingSurvey::take(&args.overview.client, args.overview.observe).await?;
    let report = NodesReport {
        ring: survey.overview.ring.as_str(),
        health: survey.verdict(),
        nodes: &survey.overview.nodes,
        load: &survey.health.load,
    };

    let mut output = args.overview.client.output();
    if output.json {
        return output.document(&report);
    }

    let shown = report.nodes.iter().filter(|node| args.all || node.state != NodeState::Left || node.owned > 0);
    output.table(&nodes_table(shown, report.load))?;
    output.line("")?;
    write_verdict(report.ring, &report.health, "", &mut output)
}

fn nodes_table<'a>(nodes: impl Iterator<Item = &'a NodeOverview>, load: &[NodeLoad]) -> Table {
    let mut table =
        Table::titled(&["node", "state", "zone", "weight", "partitions", "http", "version", "cpu", "memory", ""]);
    for node in nodes {
        let load = load.iter().find(|load| load.node == node.node && node.state.is_live());
        let percent = |share: Option<f64>| {
            TableCell::number(share.map_or_else(|| "-".to_owned(), |share| format!("{:.0}%", share * 100.0)))
        };

        let notes = [
            (node.coordinator, "coordinator"),
            (node.cordoned, "cordoned"),
            (load.is_some_and(|load| load.degraded.is_some()), "degraded"),
            (!node.excluded.is_empty(), "could not start some partitions"),
        ];

        let notes: Vec<&str> = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect();
        let owned = match node.planned == node.owned {
            true => node.owned.to_string(),
            false => format!("{} -> {}", node.owned, node.planned),
        };

        table.row(vec![
            node.node.as_str().into(),
            TableCell::from(node.state.as_str()).styled(state_style(node.state)),
            node.zone.as_deref().unwrap_or("-").into(),
            TableCell::number(node.weight.map_or_else(|| "-".to_owned(), |weight| weight.to_string())),
            TableCell::number(owned),
            node.http.as_deref().unwrap_or("-").into(),
            node.version.as_deref().unwrap_or("-").into(),
            percent(load.map(|load| load.cpu)),
            percent(load.map(|load| load.memory.max(load.cache.unwrap_or_default()))),
            notes.join(", ").into(),
        ]);
    }

    table
}

fn state_style(state: NodeState) -> Style {
    match state {
        NodeState::Active => AnsiColor::Green.on_default(),
        NodeState::Joining | NodeState::Draining => AnsiColor::Yellow.on_default(),
        NodeState::Left => Style::new().dimmed(),
        NodeState::Suspect | NodeState::Evicted => partition_map::alarm(),
    }
}

pub(in crate::cli) async fn ring(args: RingArgs) -> CommandResult {
    let overview = args.overview.client.admin().await?.overview(args.overview.observe).await?;
    let mut output = args.overview.client.output();
    match (output.json, args.partitions) {
        (true, _) => output.document(&overview),
        (false, true) => output.table(&partitions_table(&overview.partitions)),
        (false, false) => write_ring(&overview, &mut output),
    }
}

fn partitions_table(partitions: &[PartitionOverview]) -> Table {
    let mut table = Table::titled(&["partition", "owner", "epoch", "in sync", "learners", ""]);
    let names = |names: &[NodeName]| match names {
        [] => "-".to_owned(),
        names => names.iter().map(NodeName::as_str).collect::<Vec<_>>().join(" "),
    };

    for partition in partitions {
        table.row(vec![
            TableCell::number(partition.partition),
            partition.owner.as_ref().map_or("-", NodeName::as_str).into(),
            TableCell::number(partition.epoch),
            names(&partition.replicas).into(),
            names(&partition.learners).into(),
            if partition.under_replicated { "under-replicated" } else { "" }.into(),
        ]);
    }

    table
}

fn write_ring(overview: &Overview, output: &mut Output) -> CommandResult {
    let shown: Vec<&NodeOverview> =
        overview.nodes.iter().filter(|node| node.state.is_live() || node.owned > 0).collect();
    let node_index = |owner: &NodeName| shown.iter().position(|node| node.node == *owner);
    let owners: Vec<Option<usize>> =
        overview.partitions.iter().map(|partition| partition.owner.as_ref().and_then(node_index)).collect();

    for row in partition_map::rows(&owners, output) {
        output.line(&row)?;
    }

    output.line("")?;
    write_legend(&shown, output)?;

    if !overview.unowned.is_empty() {
        let text = format!("        .  {} without an owner", overview.unowned.len());
        output.line(&output.paint(partition_map::alarm(), &text))?;
    }

    if !overview.under_replicated.is_empty() {
        let text = format!("        {} under-replicated: see --partitions", overview.under_replicated.len());
        output.line(&output.paint(AnsiColor::Yellow.on_default(), &text))?;
    }

    write_moves(&overview.moves, output)
}

fn write_legend(nodes: &[&NodeOverview], output: &mut Output) -> CommandResult {
    let max_owned = nodes.iter().map(|node| node.owned).max().unwrap_or(0);
    let mut table = Table::default();
    for (index, node) in nodes.iter().enumerate() {
        let state = if node.state == NodeState::Active { "" } else { node.state.as_str() };
        table.row(vec![
            "      ".into(),
            TableCell::from(partition_map::symbol(index)).styled(partition_map::style(index)),
            node.node.as_str().into(),
            node.zone.as_ref().map_or_else(String::new, |zone| format!("zone {zone}")).into(),
            TableCell::number(node.owned),
            partition_map::bar(node.owned, max_owned).into(),
            TableCell::from(state).styled(state_style(node.state)),
        ]);
    }

    output.table(&table)
}

fn write_moves(moves: &[PartitionMove], output: &mut Output) -> CommandResult {
    let name = |node: &Option<NodeName>| node.as_ref().map_or_else(|| "(none)".to_owned(), NodeName::to_string);

    if !moves.is_empty() {
        output.line("")?;
    }

    for PartitionMove { partition, from, to } in moves.iter().take(LISTED_MAX) {
        output.line(&format!("{:>6}  {} -> {}", partition.get(), name(from), name(to)))?;
    }

    match moves.len().saturating_sub(LISTED_MAX) {
        0 => Ok(()),
        more => output.line(&format!("        and {more} more moves")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::admin::{OwnershipState, PartitionOverview};
    use crate::cli::common::output::tests::CapturedOutput;
    use crate::types::{Consistency, Epoch, Generation, PartitionCount, PartitionId, RingName};

    fn name(text: &str) -> NodeName {
        NodeName::new(text).unwrap()
    }

    fn node(text: &str, state: NodeState, owned: usize, planned: usize) -> NodeOverview {
        NodeOverview {
            node: name(text),
            state,
            draining: false,
            cordoned: text == "b",
            coordinator: text == "a",
            owned,
            planned,
            copies: owned,
            zone: Some(format!("zone-{text}")),
            weight: Some(1),
            version: Some("0.1.0".to_owned()),
            http: None,
            start: 1,
            incarnation: "1-x".to_owned(),
            excluded: Vec::new(),
        }
    }

    /// Four partitions: `a` owns 0 and 2, `b` owns 1 (moving to `a`), and 3 has no owner. Node `gone` has left.
    fn overview() -> Overview {
        let owners = [Some("a"), Some("b"), Some("a"), None];
        let partition = |(number, owner): (usize, &Option<&str>)| PartitionOverview {
            partition: PartitionId::new(u16::try_from(number).unwrap()),
            owner: owner.map(name),
            epoch: Epoch::new(1),
            state: OwnershipState::Owned,
            planned: Some(name("a")),
            pinned: None,
            replicas: owner.map(name).into_iter().chain([name("b")]).collect(),
            learners: if number == 2 { vec![name("c")] } else { Vec::new() },
            under_replicated: number > 1,
        };

        Overview {
            ring: RingName::new("r").unwrap(),
            partition_count: PartitionCount::new(4).unwrap(),
            key_hash: "xxh3".to_owned(),
            generation: Generation::new(1),
            plan_version: 7,
            plan_current: true,
            coordinator: Some(name("a")),
            config: ConfigView {
                paused: true,
                cordoned: BTreeSet::from([name("b")]),
                pins: BTreeMap::from([(PartitionId::new(1), name("a"))]),
                consistency: Consistency::Quorum,
                ..ConfigView::default()
            },
            nodes: vec![
                node("a", NodeState::Active, 2, 4),
                node("b", NodeState::Active, 1, 0),
                node("gone", NodeState::Left, 0, 0),
            ],
            partitions: owners.iter().enumerate().map(partition).collect(),
            moves: vec![PartitionMove { partition: PartitionId::new(1), from: Some(name("b")), to: Some(name("a")) }],
            unowned: vec![PartitionId::new(3)],
            orphaned: Vec::new(),
            copies_wanted: 2,
            under_replicated: vec![PartitionId::new(2), PartitionId::new(3)],
            copying: vec![PartitionId::new(2)],
            places_kept: vec![ReservationOverview { node: name("d"), places: 2, for_ms: 90_000 }],
            observed: false,
            warnings: vec!["a pin is not in force".to_owned()],
        }
    }

    fn survey() -> RingSurvey {
        RingSurvey {
            may_query_nodes: true,
            overview: overview(),
            reports: NodeReports::default(),
            health: crate::health::Health::default(),
            below_consistency: 0,
            follows_size: false,
            members: Vec::new(),
            stored_stream: None,
            request_failures: Vec::new(),
        }
    }

    #[test]
    fn status_shows_problems_and_operator_overrides() {
        let captured = CapturedOutput::default();
        write_status(&StatusReport::new(&survey()), &mut captured.plain_output()).unwrap();

        let expected = "r: unavailable: 1 of 4 partitions have no serving owner; 2 of 4 partitions are missing replicas; \
                        waiting for d to return; rebalancing is paused\n\
                        partitions  3 of 4 have a live owner, 1 without an owner, 1 moving\n\
                        replicas    2 per partition (3 configured, too few nodes), 2 under-replicated, 1 syncing; \
                        consistency quorum, on-loss accept\n\
                        reserved    2 replicas stay assigned to d for 1m 30s after it went offline, \
                        in case it returns\n\
                        nodes       2 active in zones zone-a, zone-b\n\
                        plan        version 7, coordinator a\n\
                        paused      no rebalancing until 'nats-ring resume --platform r'\n\
                        cordoned    b\n\
                        pinned      1 to a\n\
                        warning: a pin is not in force\n";

        assert_eq!(captured.text(), expected);
    }

    #[test]
    fn a_suspect_or_a_move_shows_in_the_summary() {
        let mut survey = survey();
        survey.overview.unowned.clear();
        survey.overview.partitions[3].owner = Some(name("a"));
        let summary = StatusReport::new(&survey);
        assert_eq!((summary.healthy, summary.at_rest), (true, false));

        survey.overview.nodes[1].state = NodeState::Suspect;
        let summary = StatusReport::new(&survey);
        assert_eq!((summary.healthy, summary.suspect), (false, 1));
        assert!(describe_partitions(&summary).starts_with("3 of 4 have a live owner, 1 whose owner is not renewing"));

        survey.overview.moves.clear();
        assert!(!StatusReport::new(&survey).at_rest, "a replica is still syncing");
        survey.overview.copying.clear();
        assert!(StatusReport::new(&survey).at_rest);
        survey.overview.plan_current = false;
        assert!(!StatusReport::new(&survey).at_rest);
    }

    #[test]
    fn partitions_table_lists_replicas() {
        let captured = CapturedOutput::default();
        captured.plain_output().table(&partitions_table(&overview().partitions)).unwrap();

        let text = captured.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "partition  owner  epoch  in sync  learners");
        assert_eq!(lines[1], "        0  a          1  a b      -");
        assert_eq!(lines[3], "        2  a          1  a b      c         under-replicated");
        assert_eq!(lines[4], "        3  -          1  b        -         under-replicated");
    }

    #[test]
    fn nodes_table_shows_owned_and_planned_counts() {
        let usage = crate::health::Usage { cpu: 0.97, memory: 0.5 };
        let load = [NodeLoad::new(NodeName::new("a").unwrap(), usage, Some("busy".to_owned()))];
        let captured = CapturedOutput::default();

        captured.plain_output().table(&nodes_table(overview().nodes.iter(), &load)).unwrap();
        let text = captured.text();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "node  state   zone       weight  partitions  http  version  cpu  memory");
        assert_eq!(
            lines[1],
            "a     active  zone-a          1      2 -> 4  -     0.1.0    97%     50%  coordinator, degraded"
        );
        assert_eq!(lines[2], "b     active  zone-b          1      1 -> 0  -     0.1.0      -       -  cordoned");
    }

    #[test]
    fn a_full_cache_shows_as_full_memory_on_a_large_machine() {
        let usage = crate::health::Usage { cpu: 0.0, memory: 0.001 };
        let load = NodeLoad { cache: Some(0.99), ..NodeLoad::new(NodeName::new("a").unwrap(), usage, None) };
        let captured = CapturedOutput::default();

        captured.plain_output().table(&nodes_table(overview().nodes.iter(), &[load])).unwrap();
        assert!(captured.text().contains("0%     99%  coordinator"), "{}", captured.text());
    }

    #[test]
    fn ring_map_shows_owners_moves_and_unowned_partitions_but_not_departed_nodes() {
        let captured = CapturedOutput::default();
        write_ring(&overview(), &mut captured.plain_output()).unwrap();

        let expected = "     0  A B A .\n\
                        \n        A  a  zone zone-a  2  ##\
                        \n        B  b  zone zone-b  1  #\
                        \n        .  1 without an owner\
                        \n        2 under-replicated: see --partitions\n\
                        \n     1  b -> a\n";

        assert_eq!(captured.text(), expected);
    }
}
