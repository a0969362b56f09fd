//! The `plan` command: previews the moves caused by adding or removing a node. Changes nothing.

use std::collections::BTreeMap;

use clap::Args;
use serde::Serialize;

use super::partition_map;
use crate::admin::{NodeProjection, PartitionMove, Preview};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::output::{CommandResult, Output, Table, TableCell};
use crate::types::{NodeName, describe_bytes};

pub(in crate::cli) const EXAMPLES: &str = "\
This is a dry run: nothing is changed. The result includes moves that are already pending.

Examples:
  nats-ring plan --without node-2
  nats-ring plan --with node-4:zone-b
  nats-ring plan --with node-4 --weight 2 --json | jq '.moves | length'";

#[derive(Args)]
pub(in crate::cli) struct PlanArgs {
    /// Preview removing this node
    #[arg(long, value_name = "NODE", required_unless_present = "with")]
    without: Option<NodeName>,
    /// Preview adding a node with this name and, optionally, failure zone
    #[arg(long, value_name = "NAME[:ZONE]", conflicts_with = "without", value_parser = parse_added_node)]
    with: Option<(NodeName, Option<String>)>,
    /// Weight of the added node
    #[arg(long, value_name = "NUMBER", default_value_t = 1, conflicts_with = "without",
        value_parser = clap::value_parser!(u32).range(1..=1000))]
    weight: u32,
    #[command(flatten)]
    client: ClientArgs,
}

/// Parses `NAME[:ZONE]`, such as `node-4:zone-b` or `node-4`.
fn parse_added_node(text: &str) -> Result<(NodeName, Option<String>), String> {
    let (name, zone) = text.split_once(':').map_or((text, None), |(name, zone)| (name, Some(zone)));
    if zone == Some("") {
        return Err("the zone after ':' is empty: expected NAME or NAME:ZONE".to_owned());
    }

    let name = NodeName::new(name).map_err(|error| error.to_string())?;
    Ok((name, zone.map(str::to_owned)))
}

pub(in crate::cli) async fn plan(args: PlanArgs) -> CommandResult {
    let mut output = args.client.output();
    let admin = args.client.admin().await?;
    let (preview, memory) = match (&args.without, &args.with) {
        (Some(node), _) => (admin.plan_without(node).await?, admin.project_without(node).await?),
        (None, Some((node, zone))) => {
            let preview = admin.plan_with(node, zone.as_deref(), args.weight).await?;
            (preview, admin.project_with(node, zone.as_deref(), args.weight).await?)
        }
        // Unreachable: clap requires one of the two flags.
        (None, None) => return Ok(()),
    };

    if output.json {
        return output.document(&PlanDocument { preview, memory });
    }

    write_preview(&preview, &mut output)?;
    write_memory(&memory, &mut output)
}

#[derive(Serialize)]
struct PlanDocument {
    #[serde(flatten)]
    preview: Preview,
    memory: Vec<NodeProjection>,
}

/// Prints nothing for a ring without entries.
fn write_memory(nodes: &[NodeProjection], output: &mut Output) -> CommandResult {
    if nodes.iter().all(|node| node.bytes_after == 0) {
        return Ok(());
    }

    let describe_capacity = |bytes: Option<u64>| bytes.map_or_else(|| "-".to_owned(), describe_bytes);
    let mut table = Table::titled(&["node", "holds", "would hold", "can hold", "would own", "can own", "fits"]);

    for node in nodes {
        let fits = node.fits().map_or("-", |fits| if fits { "yes" } else { "no" });

        table.row(vec![
            node.node.as_str().into(),
            describe_bytes(node.bytes_before).into(),
            describe_bytes(node.bytes_after).into(),
            describe_capacity(node.capacity_bytes).into(),
            describe_bytes(node.owned_bytes_after).into(),
            describe_capacity(node.owned_capacity_bytes).into(),
            fits.into(),
        ]);
    }

    output.line("")?;
    output.table(&table)
}

fn write_preview(preview: &Preview, output: &mut Output) -> CommandResult {
    let count = preview.moves.len();
    output.line(&format!("{count} partition{} would move", if count == 1 { "" } else { "s" }))?;

    if preview.paused {
        output.line("note: rebalancing is paused, so only required moves are shown")?;
    }

    if !preview.stranded.is_empty() {
        let text = format!("{} partitions would have no owner", preview.stranded.len());
        output.line(&output.paint(partition_map::alarm(), &text))?;
    }

    let mut by_route: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
    let name = |node: &Option<NodeName>| node.as_ref().map_or_else(|| "(none)".to_owned(), NodeName::to_string);
    for PartitionMove { partition, from, to } in &preview.moves {
        by_route.entry((name(from), name(to))).or_default().push(partition.to_string());
    }

    let mut table = Table::titled(&["from", "to", "count", "partitions"]);
    for ((from, to), partitions) in &by_route {
        table.row(vec![
            from.as_str().into(),
            to.as_str().into(),
            TableCell::number(partitions.len()),
            partitions.join(" ").into(),
        ]);
    }

    if !by_route.is_empty() {
        output.table(&table)?;
    }

    output.line("")?;
    let mut shares = Table::titled(&["node", "before", "after"]);
    for share in &preview.nodes {
        shares.row(vec![share.node.as_str().into(), TableCell::number(share.before), TableCell::number(share.after)]);
    }

    output.table(&shares)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::admin::NodeShare;
    use crate::cli::common::output::tests::CapturedOutput;
    use crate::types::PartitionId;

    #[test]
    fn added_node_is_parsed_with_optional_zone() {
        let name = NodeName::new("n-4").unwrap();
        assert_eq!(parse_added_node("n-4:zone b:1"), Ok((name.clone(), Some("zone b:1".to_owned()))));
        assert_eq!(parse_added_node("n-4"), Ok((name, None)));
        assert!(parse_added_node("n-4:").unwrap_err().contains("zone"));
        assert!(parse_added_node("n.4:b").unwrap_err().contains("n.4"));
    }

    #[test]
    fn preview_groups_moves_by_route_and_shows_shares() {
        let node = |name: &str| NodeName::new(name).unwrap();
        let partition_move = |partition, from: Option<&str>, to: &str| PartitionMove {
            partition: PartitionId::new(partition),
            from: from.map(node),
            to: Some(node(to)),
        };

        let preview = Preview {
            moves: vec![
                partition_move(1, Some("a"), "b"),
                partition_move(4, Some("a"), "b"),
                partition_move(2, None, "b"),
            ],
            nodes: vec![NodeShare { node: node("a"), before: 2, after: 0 }],
            stranded: vec![],
            paused: false,
        };

        let captured = CapturedOutput::default();
        write_preview(&preview, &mut captured.plain_output()).unwrap();

        let expected = "3 partitions would move\n\
                        from    to  count  partitions\n\
                        (none)  b       1  2\n\
            a       b       2  1 4\n\
                        \n\
                        node  before  after\n\
            a          2      0\n";

        assert_eq!(captured.text(), expected);
    }
}
