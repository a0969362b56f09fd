//! Paces the benchmark, at a fixed concurrency or a fixed rate.
//!
//! At a fixed rate, latency is measured from when a request was due, so it includes waiting behind slow responses.
//! Otherwise one slow response would hide all the requests that should have been sent meanwhile (coordinated omission).
#![allow(clippy::disallowed_methods)] // Benchmark timing does not affect the ring's decisions.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{self, TryStreamExt};
use parking_lot::{Mutex, MutexGuard};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::client::BenchClient;
use super::measurements::Measurements;
use super::workload::{BenchOperation, Workload};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::CommandResult;

/// How long the entries outlive the measurement.
const TTL_MARGIN: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// Concurrent requests while the keys are stored.
const FILL_CONCURRENCY: usize = 128;

/// The concurrency, rate and duration of a run.
#[derive(Clone, Copy)]
pub(super) struct BenchPace {
    pub(super) in_flight: u32,
    /// Requests per second; `None` for as many as possible.
    pub(super) rate: Option<u32>,
    pub(super) duration: Duration,
}

type ProgressFn<'a> = &'a mut dyn FnMut(&str) -> CommandResult;

/// Stores every key once.
pub(super) async fn fill(
    client: &BenchClient,
    workload: &Workload,
    duration: Duration,
    progress: ProgressFn<'_>,
) -> CommandResult {
    let ttl = duration + TTL_MARGIN;
    let stored = AtomicU64::new(0);
    let filling = stream::iter((0..workload.keys).map(Ok)).try_for_each_concurrent(FILL_CONCURRENCY, |number| {
        let stored = &stored;
        async move {
            client.send(BenchOperation::Write, workload.key(number), &workload.value, ttl).await?;
            stored.fetch_add(1, Ordering::Relaxed);
            Ok::<(), String>(())
        }
    });

    let progress_text = || format!("stored {} of {} keys", stored.load(Ordering::Relaxed), workload.keys);
    let filled = with_progress(filling, progress, progress_text).await?;
    filled.map_err(|error| CliError::new(Code::TryAgain, format!("cannot store the benchmark's keys: {error}")).into())
}

/// The state that the tasks of a run share.
struct BenchRun {
    client: BenchClient,
    workload: Arc<Workload>,
    pace: BenchPace,
    started: Instant,
    sent: AtomicU64,
    measurements: Mutex<Measurements>,
}

impl BenchRun {
    fn measurements(&self) -> MutexGuard<'_, Measurements> {
        self.measurements.lock()
    }
}

/// Sends requests for the duration of the run and returns their measurements.
pub(super) async fn measure(
    client: BenchClient,
    workload: Arc<Workload>,
    pace: BenchPace,
    progress: ProgressFn<'_>,
) -> CommandResult<Measurements> {
    // Created before the clock starts: histograms are large, and allocating them would count as the ring's latency.
    let new_measurements =
        || Measurements::new().map_err(|error| CliError::internal("cannot create the latency histograms", error));
    let measurements = Mutex::new(new_measurements()?);
    let run =
        Arc::new(BenchRun { client, workload, pace, started: Instant::now(), sent: AtomicU64::new(0), measurements });

    // With a task for each caller, as in a server, the connection sends while other callers are still running.
    let callers: JoinSet<()> = (0..pace.in_flight).map(|_| send_until_end(Arc::clone(&run))).collect();
    let progress_text = || {
        let seconds = run.started.elapsed().as_secs_f64();
        let succeeded = run.measurements().succeeded();
        format!("{seconds:.0} s  {:.0} requests/s", succeeded as f64 / seconds)
    };

    with_progress(callers.join_all(), progress, progress_text).await?;
    run.measurements().elapsed = run.started.elapsed();

    let empty = new_measurements()?;
    Ok(std::mem::replace(&mut run.measurements(), empty))
}

/// Sends requests one at a time until the run ends.
async fn send_until_end(run: Arc<BenchRun>) {
    let BenchRun { ref client, ref workload, ref pace, ref started, ref sent, .. } = *run;
    let mut rng = SmallRng::from_rng(&mut rand::rng());
    let end = *started + pace.duration;
    let ttl = pace.duration + TTL_MARGIN;
    let mut now = Instant::now();

    loop {
        let due = match pace.rate {
            Some(rate) => {
                let number = sent.fetch_add(1, Ordering::Relaxed);
                let due = *started + Duration::from_secs_f64(number as f64 / f64::from(rate));

                // `now` keeps its value, so that a late timer delays a scheduled request instead of dropping it.
                tokio::time::sleep_until(due.min(end)).await;
                due
            }
            None => now,
        };

        if due >= end || now >= end {
            return;
        }

        let (operation, key) = workload.next_request(&mut rng);
        let outcome = client.send(operation, key, &workload.value, ttl).await;
        now = Instant::now();
        run.measurements().record(operation, now - due, outcome);
    }
}

/// Awaits `work` and reports its progress periodically.
async fn with_progress<T>(
    work: impl Future<Output = T>,
    progress: ProgressFn<'_>,
    progress_text: impl Fn() -> String,
) -> CommandResult<T> {
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    tokio::pin!(work);

    loop {
        tokio::select! {
            biased;
            result = &mut work => return Ok(result),
            _ = ticks.tick() => progress(&progress_text())?,
        }
    }
}
