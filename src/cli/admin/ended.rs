//! `ended`: revokes the lease of a node whose process has died, so that failover starts at once.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::incarnation_file::IncarnationFile;
use crate::cli::common::output::CommandResult;
use crate::coord::nats::NatsStore;
use crate::coord::revoke_lease;
use crate::types::NodeName;

pub(in crate::cli) const EXAMPLES: &str = "\
Run this after a node's process has exited, so that the other nodes take over without waiting for
its lease to expire. It does nothing if the node has already left, and exits with code 11 if the
node is still running. The file identifies one incarnation, so a restarted node is never affected.

Examples:
  nats-ring ended --life-file /run/nats-ring/life        # as ExecStopPost= in a systemd unit";

#[derive(Args)]
pub(in crate::cli) struct EndedArgs {
    /// The file that the node was started with as --life-file
    #[arg(long, env = "NATS_RING_LIFE_FILE", value_name = "FILE")]
    life_file: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

/// The command's JSON output.
#[derive(Serialize)]
struct EndedReport {
    node: Option<NodeName>,
    /// Whether this command revoked the lease.
    ended: bool,
}

pub(in crate::cli) async fn ended(args: EndedArgs) -> CommandResult {
    let path = args.life_file.display();
    let read_error = |error| CliError::new(Code::Usage, format!("cannot read life file '{path}': {error}"));
    let mut report = EndedReport { node: None, ended: false };
    // A node that failed to start leaves no file.
    let incarnation = if args.life_file.exists() {
        let Some(mut file) = IncarnationFile::open_if_exited(&args.life_file)? else {
            return Err(CliError::new(
                Code::NotSafe,
                format!("the node that wrote '{path}' is still running; nothing was changed"),
            )
            .into());
        };
        file.read().map_err(read_error)?
    } else {
        None
    };
    if let Some(incarnation) = incarnation {
        let store = NatsStore::find(&args.client.connect().await?, &incarnation.ring).await.map_err(CliError::from)?;
        if let Some(store) = store {
            let mut maybe_applied = false;
            let revoked = revoke_lease(&store, &incarnation.node, args.client.timeout(), &mut maybe_applied).await;
            report.ended = revoked.map_err(|error| match maybe_applied {
                true => CliError::new(
                    Code::Unknown,
                    format!("outcome unknown: the lease may have been revoked ({error}); safe to retry"),
                ),
                false => error.into(),
            })?;
        }
        report.node = Some(incarnation.node.node);
    }
    let mut output = args.client.output();
    if output.json {
        return output.document(&report);
    }
    output.line(&match (&report.node, report.ended) {
        (Some(node), true) => format!("revoked the lease of {node}; the other nodes will take over its partitions"),
        (Some(node), false) => format!("nothing to do: the lease of {node} has already ended"),
        (None, _) => "nothing to do: the node has already left the ring, or never joined it".to_owned(),
    })
}
