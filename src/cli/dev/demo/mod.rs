//! `nats-ring demo`: runs five nodes in two zones, then adds, drains, kills and freezes nodes. Each step is verified
//! and printed with its time. The first failure ends the demo.
//!
//! Start at `story`, which has the steps. `cast` runs the processes, `entries` is the test data, and `load` generates
//! background requests.

mod cast;
mod entries;
mod load;
mod story;

use super::args::DemoArgs;
use super::base::print;
use crate::cli::exit::{Code, Failure};
use crate::cli::signals::Signals;
use cast::Cast;

/// Runs the demo. An error names the step that failed.
pub(super) async fn run(args: DemoArgs) -> Result<(), Failure> {
    let mut signals = Signals::listen()?;
    print("nats-ring demo: five nodes in two zones share 64 partitions on a private NATS server\n");
    let mut cast = tokio::select! {
        cast = Cast::gather(args.logs) => cast?,
        _ = signals.next() => return Err(interrupted()),
    };
    let told = tokio::select! {
        told = story::tell(&mut cast) => told,
        _ = signals.next() => Err(interrupted()),
    };
    let told = match told {
        Err(failure) if failure.code == Code::Internal => Err(cast.with_cause(failure).await),
        told => told,
    };
    let ended = cast.end(&mut signals).await;
    let summary = told.and_then(|summary| ended.map(|seconds| (summary, seconds)));
    let (summary, seconds) = summary?;
    print(&format!("\nAll steps passed in {seconds:.1} s. {summary}"));
    Ok(())
}

fn interrupted() -> Failure {
    Failure::new(Code::Interrupted, "the demo was interrupted; all its processes were stopped")
}
