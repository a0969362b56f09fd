//! `nats-ring demo`: runs five nodes in two zones, then adds, drains, kills and freezes nodes. Each step is verified
//! and printed with its time. The first failure ends the demo.
//!
//! Start at `steps`. `cluster` runs the processes, `entries` is the test data, and `load` generates background
//! requests.

mod cluster;
mod entries;
mod load;
mod steps;

use super::args::DemoArgs;
use super::workspace::print;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::signals::Signals;
use cluster::DemoCluster;

/// Runs the demo. An error names the step that failed.
pub(super) async fn run(args: DemoArgs) -> Result<(), CliError> {
    let mut signals = Signals::listen()?;
    print("nats-ring demo: five nodes in two zones share 64 partitions on a private NATS server\n");

    let mut cluster = tokio::select! {
        cluster = DemoCluster::start(args.logs) => cluster?,
        _ = signals.next() => return Err(interrupted()),
    };

    let result = tokio::select! {
        result = steps::run_steps(&mut cluster) => result,
        _ = signals.next() => Err(interrupted()),
    };

    let result = match result {
        Err(failure) if failure.code == Code::Internal => Err(cluster.with_cause(failure).await),
        result => result,
    };

    let shutdown_result = cluster.shut_down(&mut signals).await;
    let summary = result?;
    let seconds = shutdown_result?;

    print(&format!("\nAll steps passed in {seconds:.1} s. {summary}"));
    Ok(())
}

fn interrupted() -> CliError {
    CliError::new(Code::Interrupted, "the demo was interrupted; all its processes were stopped")
}
