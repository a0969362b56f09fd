//! Sweeps one node's round trip to NATS from 1 ms to twice the lease, with a new ring at each point.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::time::sleep;

use super::ring::{LEASE, NODES, ProxiedRing, Write};
use crate::common::proxy::Link;

/// A node that keeps its lease, one that keeps it barely, one that is mostly suspended, and one that is evicted.
const POINTS_MS: [u64; 4] = [440, 900, 2000, 6000];
const DENSE_POINTS_MS: [u64; 20] =
    [1, 10, 50, 100, 200, 300, 370, 440, 550, 700, 800, 900, 1100, 1400, 1700, 2000, 2500, 3000, 4000, 6000];
const RINGS_AT_ONCE: usize = 2;
/// Every write through a healthy node that begins later than this must succeed.
const RECOVERY_LIMIT: Duration = LEASE.saturating_mul(5);
const SLOW_TIME: Duration = LEASE.saturating_mul(8);
const PROBE_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
struct Point {
    round_trip: Duration,
    slow_node: usize,
}

/// The slow node is the coordinator or another member: in turn by default, and both for points that were asked for.
fn points() -> Vec<Point> {
    let point = |millis: u64, slow_node| Point { round_trip: Duration::from_millis(millis), slow_node };
    let both = |millis| [point(millis, 0), point(millis, 1)];
    match std::env::var("ROUND_TRIPS_MS").unwrap_or_default().as_str() {
        "" => POINTS_MS.into_iter().enumerate().map(|(index, millis)| point(millis, index % 2)).collect(),
        "dense" => DENSE_POINTS_MS.into_iter().flat_map(both).collect(),
        list => list.split(',').map(|millis| millis.parse().expect("ROUND_TRIPS_MS")).flat_map(both).collect(),
    }
}

/// Consecutive `quorum` writes of one key through one node.
struct Probe {
    node: usize,
    writes: Vec<Write>,
}

impl Probe {
    async fn run(ring: &ProxiedRing, node: usize, key: &str, end: Instant) -> Self {
        let mut writes = Vec::new();
        while Instant::now() < end {
            writes.push(ring.put(node, key, "probe".into(), "quorum").await);
            sleep(PROBE_PAUSE).await;
        }

        Self { node, writes }
    }

    /// A write that began after `pass` and failed, like all writes since a lease before it. The lease is the time that
    /// detecting a failure may take.
    fn failure_around(&self, pass: &Pass) -> Option<&Write> {
        let first = self.writes.iter().rposition(|write| write.began + LEASE <= pass.began)?;
        let last = self.writes.iter().position(|write| write.began >= pass.ended)?;

        // Health checks count replicas for the ring's default level, which is `eventual`.
        let has_failed = |write: &Write| !write.is_acknowledged() && !write.failed_with("not_enough_replicas");
        self.writes[first..=last].iter().all(has_failed).then_some(&self.writes[last])
    }
}

#[derive(Debug, Clone, Copy)]
enum Check {
    Ready { node: usize },
    RingHealth { node: usize },
    Status,
}

/// A health check that passed.
struct Pass {
    check: Check,
    began: Instant,
    ended: Instant,
}

impl Check {
    async fn poll(self, ring: &ProxiedRing, end: Instant) -> Vec<Pass> {
        let mut passes = Vec::new();
        while Instant::now() < end {
            let began = Instant::now();
            let has_passed = match self {
                Self::Ready { node } => ring.endpoint_passes(node, "/ready").await,
                Self::RingHealth { node } => ring.endpoint_passes(node, "/health?scope=ring").await,
                Self::Status => ring.status_check_passes().await,
            };

            if has_passed {
                passes.push(Pass { check: self, began, ended: Instant::now() });
            }

            sleep(PROBE_PAUSE).await;
        }

        passes
    }

    /// Whether the check promises that requests through the probe's node succeed.
    fn covers(self, probe: &Probe, point: Point) -> bool {
        match self {
            Self::Ready { node } | Self::RingHealth { node } => node == probe.node,
            Self::Status => probe.node != point.slow_node,
        }
    }
}

/// Runs one point, and returns the promises that were broken.
async fn violations_at(point: Point) -> Vec<String> {
    let Point { round_trip, slow_node } = point;
    let healthy = [(slow_node + 1) % NODES, (slow_node + 2) % NODES];
    let ring = ProxiedRing::start(&format!("sweep-{}ms-slow{slow_node}", round_trip.as_millis())).await;
    let keys = ring.key_in_each_partition().await;
    let mut writes = ring.store_strong((0..200).map(|number| format!("stored-{number}"))).await;

    ring.links[slow_node].set(Link::Slow(round_trip / 2));
    let start = Instant::now();
    let end = start + SLOW_TIME;
    let through_healthy = keys.iter().zip(healthy.into_iter().cycle());
    let through_slow = keys.iter().step_by(4).map(|key| (key, slow_node));
    let probes = through_healthy.chain(through_slow).map(|(key, node)| Probe::run(&ring, node, key, end));
    // A healthy node rightly stays ready while another node's partitions fail over.
    let checks = (0..NODES).map(|node| Check::RingHealth { node });
    let checks = checks.chain([Check::Ready { node: slow_node }, Check::Status]).map(|check| check.poll(&ring, end));
    let (probes, passes, written) = tokio::join!(
        join_all(probes),
        join_all(checks),
        ring.write_new_keys(Duration::from_millis(100), RECOVERY_LIMIT)
    );

    let mut violations = Vec::from_iter(late_failure(point, start, &probes));
    violations.extend(passes.iter().filter_map(|passes| false_pass(point, start, &probes, passes)));

    ring.cut_power(slow_node);
    writes.extend(written);
    let lost = ring.lost(healthy[0], &writes).await.len();
    if lost > 0 {
        violations.push(format!("{lost} acknowledged writes were lost with the slow node"));
    }

    println!("{point:?}: {violations:#?}");
    violations.iter().map(|violation| format!("{point:?}: {violation}")).collect()
}

/// Describes the last write through a healthy node that failed, if it began after the ring should have recovered.
fn late_failure(point: Point, start: Instant, probes: &[Probe]) -> Option<String> {
    let writes = probes.iter().filter(|probe| probe.node != point.slow_node).flat_map(|probe| &probe.writes);
    let last = writes.filter(|write| !write.is_acknowledged()).max_by_key(|write| write.began)?;
    let began = last.began - start;
    let error = last.error.as_ref()?;

    println!("{point:?}: the last write that failed through a healthy node began after {began:.1?}");
    (began >= RECOVERY_LIMIT).then(|| format!("a write that began after {began:.1?} failed: {error}"))
}

/// Describes the last of `passes` during which requests were failing.
fn false_pass(point: Point, start: Instant, probes: &[Probe], passes: &[Pass]) -> Option<String> {
    passes.iter().rev().find_map(|pass| {
        let mut covered = probes.iter().filter(|probe| pass.check.covers(probe, point));
        let error = covered.find_map(|probe| probe.failure_around(pass))?.error.as_ref()?;
        Some(format!("{:?} passed after {:.1?} while writes failed: {error}", pass.check, pass.began - start))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn at_any_round_trip_of_one_node_keys_become_writable_nothing_is_lost_and_health_checks_are_right() {
    let mut violations = Vec::new();
    for points in points().chunks(RINGS_AT_ONCE) {
        violations.extend(join_all(points.iter().copied().map(violations_at)).await.concat());
    }

    assert!(violations.is_empty(), "{}", violations.join("\n"));
}
