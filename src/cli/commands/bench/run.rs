//! Paces the benchmark, at a fixed concurrency or a fixed rate.
//!
//! At a fixed rate, latency is measured from when a request was due, so it includes waiting behind slow responses.
//! Otherwise one slow response would hide all the requests that should have been sent meanwhile (coordinated omission).
#![allow(clippy::disallowed_methods)] // Benchmark timing does not affect the ring's decisions.

use std::cell::RefCell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::{self, StreamExt, TryStreamExt};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use super::super::super::exit::{Code, Failure};
use super::super::output::Done;
use super::figures::Measurements;
use super::front::BenchClient;
use super::load::{BenchRequest, Workload};

/// How long the entries outlive the measurement.
const TTL_MORE: Duration = Duration::from_secs(300);
const TELL_EVERY: Duration = Duration::from_millis(500);
/// Concurrent requests while the keys are stored.
const FILL_AT_ONCE: usize = 128;

/// The concurrency, rate and duration of a run.
pub(super) struct BenchPace {
    pub(super) in_flight: u32,
    /// Requests per second; `None` for as many as possible.
    pub(super) rate: Option<u32>,
    pub(super) duration: Duration,
}

type Tell<'a> = &'a mut dyn FnMut(&str) -> Done;

/// Stores every key once.
pub(super) async fn fill(front: &BenchClient, load: &Workload, duration: Duration, tell: Tell<'_>) -> Done {
    let (ttl, stored) = (duration + TTL_MORE, AtomicU64::new(0));
    let filling = stream::iter((0..load.keys).map(Ok)).try_for_each_concurrent(FILL_AT_ONCE, |number| {
        let stored = &stored;
        async move {
            front.ask(&BenchRequest::Write(load.key(number)), &load.value, ttl).await?;
            stored.fetch_add(1, Ordering::Relaxed);
            Ok::<(), String>(())
        }
    });
    let text = || format!("stored {} of {} keys", stored.load(Ordering::Relaxed), load.keys);
    let filled = telling(filling, tell, text).await?;
    filled.map_err(|error| Failure::new(Code::TryAgain, format!("cannot store the benchmark's keys: {error}")).into())
}

/// Sends requests for the duration of the run and returns their measurements.
pub(super) async fn measure(
    front: &BenchClient,
    load: &Workload,
    pace: &BenchPace,
    tell: Tell<'_>,
) -> Done<Measurements> {
    // Shared by all clients and created before the clock starts: histograms are large, and allocating them would count
    // as the ring's latency.
    let figures = RefCell::new(
        Measurements::new().map_err(|error| Failure::internal("cannot create the latency histograms", error))?,
    );
    let (began, sent) = (Instant::now(), AtomicU64::new(0));
    let clients = stream::iter(0..pace.in_flight)
        .for_each_concurrent(None, |_| client(front, load, pace, (began, &sent, &figures)));
    let text = || {
        let (seconds, answered) = (began.elapsed().as_secs_f64(), figures.borrow().answered());
        format!("{seconds:.0} s  {:.0} requests/s", answered as f64 / seconds)
    };
    telling(clients, tell, text).await?;
    figures.borrow_mut().elapsed = began.elapsed();
    Ok(figures.into_inner())
}

/// Sends requests one at a time until the run ends.
async fn client(
    front: &BenchClient,
    load: &Workload,
    pace: &BenchPace,
    (began, sent, figures): (Instant, &AtomicU64, &RefCell<Measurements>),
) {
    let mut rng = SmallRng::from_rng(&mut rand::rng());
    let (end, ttl) = (began + pace.duration, pace.duration + TTL_MORE);
    loop {
        let due = match pace.rate {
            Some(rate) => {
                let number = sent.fetch_add(1, Ordering::Relaxed);
                let due = began + Duration::from_secs_f64(number as f64 / f64::from(rate));
                tokio::time::sleep_until(due.min(end)).await;
                due
            }
            None => Instant::now(),
        };
        if due >= end || Instant::now() >= end {
            return;
        }
        let request = load.draw(&mut rng);
        let answer = front.ask(&request, &load.value, ttl).await;
        figures.borrow_mut().count(&request, due.elapsed(), answer);
    }
}

/// Awaits `work` and reports its progress periodically.
async fn telling<T>(work: impl Future<Output = T>, tell: Tell<'_>, text: impl Fn() -> String) -> Done<T> {
    let mut every = tokio::time::interval(TELL_EVERY);
    tokio::pin!(work);
    loop {
        tokio::select! {
            biased;
            done = &mut work => return Ok(done),
            _ = every.tick() => tell(&text())?,
        }
    }
}
