//! `drain`, `cordon`, `uncordon` and `safe-to-stop`: operations on one node.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures::{Stream, StreamExt, stream};
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use super::change::ChangeArgs;
use super::{alerts, jobs};
use crate::admin::{Admin, AdminError, DrainOptions, DrainStep, DrainSteps, Reason, Safety};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, one_line, print_warning};
use crate::cli::common::signals::Signals;
use crate::cli::common::status_text::format_elapsed;
use crate::state::STATE_KIND;
use crate::types::{BootClock, Clock, NodeName, RingName};

pub(in crate::cli) const CORDON_EXAMPLES: &str = "\
The node keeps its partitions but is assigned no new ones. Undo this with `uncordon`.

Examples:
  nats-ring cordon node-2";
pub(in crate::cli) const UNCORDON_EXAMPLES: &str = "\
Examples:
  nats-ring uncordon node-2
  nats-ring uncordon node-2 --wait 1m             # wait until the ring is balanced";
pub(in crate::cli) const DRAIN_EXAMPLES: &str = "\
Has the same effect as sending SIGTERM to the node: it hands off its partitions and their data to
other nodes, then exits with code 0. This command waits until the node has left. It exits with
code 8 if the drain fails or takes longer than --for. Ctrl-C stops waiting (code 130) but does not
stop the drain. A stateful node first gives its running jobs up to its --job-grace to end.

Without --force, it exits with code 11 and leaves the node running if no other node can take the
partitions, or if too few replicas would remain for the ring's consistency level. If only requests
that ask for quorum would fail, it prints a warning and drains the node.

Examples:
  nats-ring drain node-2
  nats-ring drain node-2 --json | jq -c '[.type, .left]'    # one line per progress update
  nats-ring drain node-2 && echo 'node-2 has left'";
pub(in crate::cli) const SAFE_EXAMPLES: &str = "\
Exits with code 0 if the node can be stopped with SIGTERM without losing data, leaving a partition
without an owner, or leaving too few replicas for the ring's consistency level. Otherwise exits
with code 11 and prints the reasons on stderr. If only requests that ask for quorum would fail, it
prints a warning and exits with code 0. In a rolling restart, check and restart one node at a time.

Examples:
  nats-ring safe-to-stop node-2
  nats-ring safe-to-stop node-2 --json | jq -r '.reasons[].code'
  nats-ring safe-to-stop node-2 && nats-ring drain node-2";

/// Interval for redrawing the elapsed time.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// Nodes report their jobs no more often.
const JOBS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The number of running jobs that a drain waits for, by operation.
type AwaitedJobs = BTreeMap<String, u64>;

#[derive(Args)]
pub(in crate::cli) struct NodeArgs {
    /// Node name
    node: NodeName,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(in crate::cli) struct CordonArgs {
    /// Node name
    node: NodeName,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct DrainArgs {
    /// Node name
    node: NodeName,
    /// Drain even if too few nodes remain; the last node's data is lost unless it has --data-dir
    #[arg(long)]
    force: bool,
    /// Remove the node permanently: rebuild its replicas on other nodes first, even if it has --data-dir
    #[arg(long)]
    for_good: bool,
    /// How long to wait for the drain; the drain itself continues after this time
    #[arg(long = "for", value_name = "DURATION", default_value = "90s", value_parser = crate::types::parse_duration)]
    limit: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

/// A step and its time, as `drain --json` writes it.
#[derive(Serialize)]
struct TimedStep<'a> {
    #[serde(flatten)]
    step: &'a DrainStep,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    awaited_jobs: &'a AwaitedJobs,
    elapsed_seconds: f64,
}

/// The result of a check, as `safe-to-stop --json` writes it.
#[derive(Serialize)]
struct SafetyWithWarnings<'a> {
    #[serde(flatten)]
    safety: &'a Safety,
    #[serde(skip_serializing_if = "<[Reason]>::is_empty")]
    warnings: &'a [Reason],
}

pub(in crate::cli) async fn cordon(args: CordonArgs) -> CommandResult {
    let admin = args.change.admin().await?;
    let change = admin.cordon(&args.node).await?;
    args.change
        .report(&admin, &change, &format!("{} is cordoned: it keeps its partitions but gets no new ones", args.node))
        .await
}

pub(in crate::cli) async fn uncordon(args: CordonArgs) -> CommandResult {
    let admin = args.change.admin().await?;
    let change = admin.uncordon(&args.node).await?;
    args.change.report(&admin, &change, &format!("{} is not cordoned: it can be assigned partitions", args.node)).await
}

pub(in crate::cli) async fn safe_to_stop(args: NodeArgs) -> CommandResult {
    let mut output = args.client.output();
    let admin = args.client.admin().await?;
    let safety = admin.safe_to_stop(&args.node).await?;
    let warnings = admin.stop_warnings(&args.node).await?;

    if output.json {
        output.document(&SafetyWithWarnings { safety: &safety, warnings: &warnings })?;
    }

    if !safety.safe {
        let reasons: Vec<&str> = safety.reasons.iter().map(|reason| reason.message.as_str()).collect();
        let message = format!("{} is not safe to stop now: {}", args.node, reasons.join("; "));
        return Err(CliError::new(Code::NotSafe, message).into());
    }

    print_warnings(&warnings);
    if output.json { Ok(()) } else { output.line(&format!("{} can be stopped", args.node)) }
}

fn print_warnings(warnings: &[Reason]) {
    for warning in warnings {
        print_warning(&format!("warning: {}", warning.message));
    }
}

pub(in crate::cli) async fn drain(args: DrainArgs) -> CommandResult {
    let mut signals = Signals::listen()?;
    let mut output = args.client.output();
    let admin = args.client.admin().await?;
    let warnings = admin.stop_warnings(&args.node).await?;
    let is_stateful = admin.exclusive_kind().await?.as_deref() == Some(STATE_KIND);
    let steps = start_drain(&admin, &args).await?;
    print_warnings(&warnings);

    let awaited_jobs = stream::repeat(()).take(if is_stateful { usize::MAX } else { 0 }).then(|()| poll_jobs(&args));

    tokio::select! {
        result = follow(steps, awaited_jobs, &args.node, &args.client.platform, &mut output) => result,
        _ = signals.next() => {
            let message = format!("stopped waiting; {} continues to drain", args.node);
            Err(CliError::new(Code::Interrupted, message).into())
        }
    }
}

async fn poll_jobs(args: &DrainArgs) -> AwaitedJobs {
    tokio::time::sleep(JOBS_POLL_INTERVAL).await;

    jobs::delaying_moves_of(&args.node, alerts::health_or_default(&args.client).await)
}

/// Adds the reason if the drain is rejected for lack of memory or of working logs.
async fn start_drain(admin: &Admin, args: &DrainArgs) -> Result<DrainSteps, CliError> {
    let options = DrainOptions { force: args.force, limit: args.limit, for_good: args.for_good };
    let result = admin.drain(&args.node, options).await;

    if let Err(AdminError::NobodyElse { .. }) = result
        && let Ok(Some(objection)) = admin.drain_objection(&args.node, args.for_good).await
    {
        return Err(CliError::new(Code::NotSafe, format!("drain not started: {objection}, or use 'drain --force'")));
    }

    Ok(result?)
}

/// Prints each step as it arrives, and repeats the last if the awaited jobs change. On a terminal, also keeps the
/// elapsed time up to date.
async fn follow(
    mut steps: DrainSteps,
    awaited_jobs: impl Stream<Item = AwaitedJobs>,
    node: &NodeName,
    ring: &RingName,
    output: &mut Output,
) -> CommandResult {
    let started = BootClock.now();
    let mut awaited_jobs = pin!(awaited_jobs.fuse());
    let mut progress = DrainProgressLine { node, remaining: 0, total: 0, awaited_jobs: AwaitedJobs::new() };
    let mut redraw = tokio::time::interval(REDRAW_INTERVAL);

    redraw.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let step = tokio::select! {
            step = steps.next() => step,
            Some(jobs) = awaited_jobs.next(), if progress.remaining > 0 => {
                if std::mem::replace(&mut progress.awaited_jobs, jobs) == progress.awaited_jobs {
                    continue;
                }

                Some(Ok(DrainStep::Progress { left: progress.remaining, of: progress.total }))
            }
            _ = redraw.tick(), if output.redraws() && !output.json && progress.total > 0 => {
                output.progress(&progress.text(BootClock.now().since(started)))?;
                continue;
            }
        };

        let elapsed = BootClock.now().since(started);
        let Some(step) = step.transpose()? else {
            return Err(CliError::internal("cannot follow the drain", "progress updates stopped").into());
        };

        progress.apply(&step);

        match step {
            _ if output.json => {
                let awaited_jobs = &progress.awaited_jobs;
                output.document(&TimedStep { step: &step, awaited_jobs, elapsed_seconds: elapsed.as_secs_f64() })?;
            }
            DrainStep::Acknowledged { .. } | DrainStep::Progress { .. } => output.progress(&progress.text(elapsed))?,
            DrainStep::Left { .. } => {
                output.line(&format!("{node} has left after {} (ring '{ring}')", format_elapsed(elapsed)))?;
            }
        }

        if matches!(step, DrainStep::Left { .. }) {
            return Ok(());
        }
    }
}

struct DrainProgressLine<'a> {
    node: &'a NodeName,
    /// Partitions that the node still owns.
    remaining: usize,
    /// Partitions that it owned when the drain began.
    total: usize,
    awaited_jobs: AwaitedJobs,
}

impl DrainProgressLine<'_> {
    fn apply(&mut self, step: &DrainStep) {
        (self.remaining, self.total) = match *step {
            DrainStep::Acknowledged { partitions, .. } => (partitions, partitions),
            DrainStep::Progress { left, of } => (left, of),
            DrainStep::Left { .. } => (0, self.total),
        };

        if self.remaining == 0 {
            self.awaited_jobs.clear();
        }
    }

    fn text(&self, elapsed: Duration) -> String {
        let Self { node, remaining, total, awaited_jobs } = self;
        let text = format!("draining {node}: {remaining} of {total} partitions left, {}", format_elapsed(elapsed));
        if awaited_jobs.is_empty() {
            return text;
        }

        let counts = Vec::from_iter(awaited_jobs.iter().map(|(operation, count)| format!("{count} {operation}")));
        one_line(&format!("{text}; waiting for running jobs: {}", counts.join(", ")))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::admin::AdminError;
    use crate::cli::common::output::tests::CapturedOutput;
    use crate::cli::common::output::{OutputMode, Stop};

    fn steps(last_step: Result<DrainStep, AdminError>) -> DrainSteps {
        let node = NodeName::new("a").unwrap();
        let first_steps =
            [Ok(DrainStep::Acknowledged { node, start: 3, partitions: 2 }), Ok(DrainStep::Progress { left: 1, of: 2 })];
        futures::stream::iter(first_steps.into_iter().chain([last_step])).boxed()
    }

    async fn follow_and_capture(steps: DrainSteps, mode: OutputMode) -> (CommandResult, String) {
        let captured = CapturedOutput::default();
        let ring = RingName::new("shop").unwrap();
        let result =
            follow(steps, stream::empty(), &NodeName::new("a").unwrap(), &ring, &mut captured.output(mode)).await;

        (result, captured.text())
    }

    fn left() -> Result<DrainStep, AdminError> {
        Ok(DrainStep::Left { node: NodeName::new("a").unwrap() })
    }

    #[tokio::test]
    async fn drain_progress_is_printed_as_lines_or_redrawn_in_place() {
        let (result, lines) = follow_and_capture(steps(left()), OutputMode::default()).await;
        assert!(result.is_ok());
        let lines: Vec<&str> = lines.lines().collect();
        assert_eq!(lines.len(), 3, "{lines:?}");
        assert!(lines[1].starts_with("draining a: 1 of 2 partitions left, 0."), "{lines:?}");
        assert!(lines[2].starts_with("a has left after 0."), "{lines:?}");
        assert!(lines[2].ends_with(" (ring 'shop')"), "{lines:?}");

        let (_, drawn) = follow_and_capture(steps(left()), OutputMode { redraw: true, ..OutputMode::default() }).await;
        assert_eq!(drawn.lines().count(), 1, "{drawn:?}");
        assert!(drawn.contains("\u{1b}[2Kdraining a: 1 of 2"), "{drawn:?}");
    }

    #[tokio::test]
    async fn as_json_each_step_is_a_line_with_its_time() {
        let (_, text) = follow_and_capture(steps(left()), OutputMode { json: true, colour: false, redraw: true }).await;
        let lines: Vec<serde_json::Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines[1]["type"], "progress");
        assert_eq!((&lines[1]["left"], &lines[1]["of"]), (&1.into(), &2.into()));
        assert!(lines[1]["elapsed_seconds"].as_f64().unwrap() < 60.0);
        assert_eq!(lines[2]["type"], "left");
    }

    #[tokio::test]
    async fn an_aborted_drain_exits_with_drain_incomplete() {
        let node = NodeName::new("a").unwrap();
        let (result, _) =
            follow_and_capture(steps(Err(AdminError::DrainBroken { node, how: "evicted" })), OutputMode::default())
                .await;

        assert!(matches!(result, Err(Stop::Failed(CliError { code: Code::DrainIncomplete, .. }))), "{result:?}");
    }
}
