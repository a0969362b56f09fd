//! `ended`: revokes the lease of a node whose process has died, so that failover starts at once.

use clap::Args;
use serde::Serialize;

use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::incarnation_file::IncarnationFile;
use crate::cli::common::output::CommandResult;
use crate::cli::common::setting_flags::described_flags;
use crate::config::parse;
use crate::coord::nats::NatsStore;
use crate::coord::revoke_lease;
use crate::types::{NodeName, OUTCOME_UNKNOWN};

pub(in crate::cli) const EXAMPLES: &str = "\
Run this after a node's process has exited, so that the other nodes take over without waiting for
its lease to expire. It does nothing if the node has already left, and exits with code 11 if the
node is still running. The file identifies one incarnation, so a restarted node is never affected.

Examples:
  nats-ring ended --life-file /run/nats-ring/life        # as ExecStopPost= in a systemd unit";

#[derive(Args)]
#[command(args(described_flags("life-file", "The file that the node was started with as --life-file; required")))]
pub(in crate::cli) struct EndedArgs {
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
    let life_file = args.client.settings.optional("life-file", parse::file)?;
    let life_file = life_file.ok_or_else(|| CliError::new(Code::Usage, "no life file is set: add --life-file FILE"))?;

    let path = life_file.display();
    let read_error = |error| CliError::new(Code::Usage, format!("cannot read life file '{path}': {error}"));
    let mut report = EndedReport { node: None, ended: false };
    // A node that failed to start leaves no file.
    let incarnation = if life_file.exists() {
        let Some(mut file) = IncarnationFile::open_if_exited(&life_file)? else {
            let message = format!("the node that wrote '{path}' is still running; nothing was changed");
            return Err(CliError::new(Code::NotSafe, message).into());
        };

        file.read().map_err(read_error)?
    } else {
        None
    };
    let ring = incarnation.as_ref().map_or(&args.client.platform, |incarnation| &incarnation.ring).clone();
    if let Some(incarnation) = incarnation {
        let store = NatsStore::find(&args.client.connect().await?, &incarnation.ring).await?;
        if let Some(store) = store {
            let mut maybe_applied = false;
            let revoked = revoke_lease(&store, &incarnation.node, args.client.timeout(), &mut maybe_applied).await;
            report.ended = revoked.map_err(|error| match maybe_applied {
                true => CliError::new(
                    Code::Unknown,
                    format!("{OUTCOME_UNKNOWN}: the lease may have been revoked ({error}); safe to retry"),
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
        (Some(node), true) => {
            format!("revoked the lease of {node} in ring '{ring}'; the other nodes will take over its partitions")
        }
        (Some(node), false) => format!("nothing to do: the lease of {node} has already ended"),
        (None, _) => "nothing to do: the node has already left the ring, or never joined it".to_owned(),
    })
}
