//! Tests the checker: disabling any one protocol guard must make an ordinary seed violate an invariant.
//!
//! [`SHOWN`] lists that seed for each guard. The default test replays them. If a generator change has made a seed
//! stale, the test searches for a replacement and prints it.
//!
//! `make sim-guards` searches from the first seed. Set `SIM_GUARDS=all`, or `SIM_GUARDS=a,b+c` for a guard and a pair.
//! `SIM_GUARD_SEEDS=a..b` limits the range.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use nats_ring::internals::types::guard::{Guard, without};

use crate::generator::Scenario;
use crate::run::run_seed;
use crate::{link_faults, sampled};

/// Number of seeds to search before a guard is considered unnecessary.
const SEEDS_MAX: u64 = 10_000;
const THREADS: usize = 2;

/// Evidence that a guard is needed.
#[derive(Debug, Clone, Copy)]
enum Shown {
    /// This seed fails without the guard.
    By(u64),
    /// This seed fails without the guard and the listed ones, but passes without only the listed ones, which mostly
    /// mask it.
    With(&'static [Guard], u64),
    /// A seed of the ring model: see its `CAUGHT`.
    ByMachine,
    /// A seed of the replica model: see its `CAUGHT`.
    ByCopies,
    /// A seed of the stateful service's simulation: see its `CAUGHT`.
    ByState,
    /// A seed of the simulation of sends: see its `CAUGHT`.
    BySends,
    /// A seed of the simulation of jobs: see its `CAUGHT`.
    ByJobs,
    /// A seed of the simulation of disks: see its `CAUGHT`.
    ByDisks,
    /// A seed of the simulation of a lost bucket: see its `CAUGHT`.
    ByBucket,
    /// A seed of the simulation of watches.
    ByWatches,
    /// A seed of the stream consumers' simulation: see its `CAUGHT`.
    ByStreams,
    /// A server unit test, which explains why a whole ring never reaches the case.
    ByServer,
    /// A dedicated test, because no seed reached the case.
    ByTest,
}

use Shown::{
    By, ByBucket, ByCopies, ByDisks, ByJobs, ByMachine, BySends, ByServer, ByState, ByStreams, ByTest, ByWatches, With,
};

/// Source of the ring model's guard tests.
const MACHINES: &str = include_str!("../../src/ring/machine/tests/world/guards.rs");
/// Source of the replica model's guard tests.
const COPIES: &str = include_str!("../../src/replica/tests/guards.rs");
/// Source of the stateful service's guard tests.
const STATE: &str = concat!(include_str!("state/mod.rs"), include_str!("state/restore.rs"));
/// Source of the guard tests of sends.
const SENDS: &str = include_str!("sends/mod.rs");
const JOBS: &str = include_str!("jobs/mod.rs");
const DISKS: &str = include_str!("disks/mod.rs");
const BUCKET: &str = include_str!("lost_bucket/mod.rs");
const WATCHES: &str = concat!(include_str!("watches.rs"), include_str!("watch_cursors.rs"));
/// Source of the stream consumers' guard tests.
const STREAMS: &str = include_str!("streams/mod.rs");
/// Source of the server's unit tests.
const SERVERS: &str = include_str!("../../src/rpc/server/tests.rs");

const SHOWN: &[(Guard, Shown)] = &[
    (Guard::GateBefore, By(22)),
    (Guard::GateAfter, By(36)),
    (Guard::SelfFence, By(10)),
    (Guard::HalfLeaseToClaim, By(789)),
    (Guard::ClaimRevision, By(23)),
    (Guard::LeaseRevision, By(10)),
    (Guard::PlanRevision, By(18)),
    (Guard::EpochOfRequest, ByServer),
    (Guard::HopLimit, ByServer),
    (Guard::SnapshotAsUnit, With(&[Guard::PlanRevision], 116)),
    (Guard::FullLeaseSilence, By(1)),
    (Guard::ObserverGap, By(120)),
    (Guard::ObserverReconnect, With(&[Guard::ObserverGap], 6)),
    (Guard::ObserverConflict, By(718)),
    (Guard::JudgeWhileHeard, By(225)),
    (Guard::UnsettledClaim, By(427)),
    (Guard::ConflictOfAbandoned, By(5209)),
    (Guard::SubscribeFirst, By(190)),
    (Guard::ForwardAfterSwitch, By(13)),
    (Guard::LetGoWithoutLoss, By(160)),
    (Guard::Farewell, ByTest),
    (Guard::BeatsNeedData, By(17)),
    (Guard::TakeoverByPlan, By(9)),
    (Guard::GoneByIncarnation, By(20)),
    (Guard::AbsentLease, By(4239)),
    (Guard::AllLeasesSeen, By(382)),
    (Guard::AbandonByClaim, By(1)),
    (Guard::RevokeAtOffer, By(13)),
    (Guard::FinishRunning, By(102)),
    (Guard::NeverServed, By(22)),
    (Guard::OwnIncarnation, ByMachine),
    (Guard::NameObserved, By(1)),
    (Guard::LiveNameRefused, ByMachine),
    (Guard::StartGrows, By(1)),
    (Guard::NextGeneration, By(101)),
    (Guard::HoldOff, By(75)),
    (Guard::HookOrder, By(40)),
    (Guard::DiscardAfterLoss, By(10)),
    (Guard::ParkedBound, By(2)),
    (Guard::RetryOnlyUnexecuted, By(1280)),
    (Guard::TransferAge, By(6639)),
    (Guard::NoHookWhileSuspended, By(134)),
    (Guard::GateShutBeforeLeft, By(6195)),
    (Guard::MoveDeadline, ByMachine),
    (Guard::HookLimit, By(68)),
    (Guard::ReplicaPrev, ByCopies),
    (Guard::ReplicaPromise, ByCopies),
    (Guard::ReplicaEpoch, ByCopies),
    (Guard::ReplicaLate, ByCopies),
    (Guard::ReplicaWhole, ByCopies),
    (Guard::BothSets, ByCopies),
    (Guard::CaughtUpCounts, ByCopies),
    (Guard::ClearBeforeCopy, ByCopies),
    (Guard::NewestWins, ByCopies),
    (Guard::TakeoverByMember, ByMachine),
    (Guard::MemberByIncarnation, ByMachine),
    (Guard::PendingBeforeChange, ByMachine),
    (Guard::JoinedBeforeChange, ByMachine),
    (Guard::UnsettledSet, ByMachine),
    (Guard::CaughtUpFirst, ByMachine),
    (Guard::CaughtUpSince, ByTest),
    (Guard::ConfirmAfterExecution, ByCopies),
    (Guard::ConfirmByAll, ByCopies),
    (Guard::SuspendLimit, ByMachine),
    (Guard::WaitBeforeEmptyStart, ByMachine),
    (Guard::FormerSetsEnd, ByTest),
    (Guard::PutBack, By(46)),
    (Guard::KeepWhileNamed, ByTest),
    (Guard::InvalidateCopies, By(512)),
    (Guard::NearSent, ByTest),
    (Guard::NearReading, By(7402)),
    (Guard::NearEpoch, ByTest),
    (Guard::MajorityStays, By(5_000_001_022)),
    (Guard::SlowNodeYields, By(5_000_000_291)),
    (Guard::WriteDeadline, By(5_000_000_005)),
    (Guard::ReplyAfterCommit, ByState),
    (Guard::ReplayReplies, ByState),
    (Guard::PublishAfterCommit, ByState),
    (Guard::TimerRecheck, ByState),
    (Guard::ShareFitsFirst, ByTest),
    (Guard::EvictedGainsNothing, ByTest),
    (Guard::SyncSparesOwned, ByTest),
    (Guard::CompleteTakesOver, ByTest),
    (Guard::FetchExceptions, ByStreams),
    (Guard::LetterHeld, ByStreams),
    (Guard::PortableIds, ByState),
    (Guard::SendsInOrder, BySends),
    (Guard::SendAfterSync, BySends),
    (Guard::SendMarks, BySends),
    (Guard::AckAfterSync, BySends),
    (Guard::FullKeyHoldsUp, BySends),
    (Guard::RoomForReplies, BySends),
    (Guard::FullInboxRuns, BySends),
    (Guard::ShortBacklogsMove, BySends),
    (Guard::FailingLogLeaves, BySends),
    (Guard::ExportHolds, BySends),
    (Guard::ExportConfirms, BySends),
    (Guard::ImportPauses, BySends),
    (Guard::ImportOnce, BySends),
    (Guard::JobAfterSync, ByJobs),
    (Guard::OutcomeOfCurrentAttempt, ByJobs),
    (Guard::ResultEndsJob, ByJobs),
    (Guard::CancelDropsResult, ByJobs),
    (Guard::JobGrace, ByJobs),
    (Guard::CrashNoteFirst, ByJobs),
    (Guard::CursorAfterTake, ByWatches),
    (Guard::WatchAfterCommit, ByWatches),
    (Guard::WatchStartsFresh, ByWatches),
    (Guard::WatchFollowsOwner, ByWatches),
    (Guard::FailedBatchRepeats, ByStreams),
    (Guard::FailedBatchSplits, ByStreams),
    (Guard::FailedTurnSplits, ByStreams),
    (Guard::LeaverStaysEligible, ByDisks),
    (Guard::SecondAnswer, ByDisks),
    (Guard::UnconfirmedLeaves, ByDisks),
    (Guard::SavedBeforeJoining, ByDisks),
    (Guard::FallbackBeforeSync, ByDisks),
    (Guard::RebootedGivesWay, ByDisks),
    (Guard::QuorumByDefault, ByDisks),
    (Guard::PeersKeepClocks, ByDisks),
    (Guard::NoRingBesideFiles, ByBucket),
    (Guard::UnusedRingGivesWay, ByBucket),
    (Guard::UsedRingStops, ByBucket),
];

/// A seed that fails without the guards and passes with them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Caught {
    seed: u64,
    broken: String,
}

/// Checks that the seed fails without the guards and passes with them. A run that merely had no ownership change does
/// not count as failing.
fn shows(guards: &[Guard], seed: u64) -> Option<Caught> {
    let broken = {
        let _off = without(guards);
        run_seed(seed).broken.filter(|broken| !broken.starts_with("every seed changes an owner"))?
    };

    run_seed(seed).broken.is_none().then_some(Caught { seed, broken })
}

/// Like `shows`, for a guard masked by `others`. The seed must fail with all of them disabled, and pass with only
/// `others` or only `guard` disabled.
fn shows_with(guard: Guard, others: &[Guard], seed: u64) -> Option<Caught> {
    let sound_without = |guards: &[Guard]| {
        let _off = without(guards);
        run_seed(seed).broken.is_none()
    };

    let all: Vec<Guard> = std::iter::once(guard).chain(others.iter().copied()).collect();
    let caught = shows(&all, seed)?;
    (others.is_empty() || (sound_without(others) && sound_without(&[guard]))).then_some(caught)
}

/// Runs `work` on two threads and returns their results.
fn on_threads<T: Send>(work: impl Fn() -> T + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..THREADS).map(|_| scope.spawn(&work)).collect();
        workers.into_iter().map(|worker| worker.join().expect("a seed panicked: see above")).collect()
    })
}

/// Finds the lowest seed that needs these guards.
fn search((guard, others): (Guard, &[Guard]), seeds: &Range<u64>) -> Option<Caught> {
    let next = AtomicU64::new(seeds.start);
    let lowest = AtomicU64::new(u64::MAX);
    let found = on_threads(|| {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end || seed > lowest.load(Ordering::Relaxed) {
                return None;
            }

            if !is_likely(seed) {
                continue;
            }

            if let Some(caught) = shows_with(guard, others, seed) {
                lowest.fetch_min(seed, Ordering::Relaxed);
                return Some(caught);
            }
        }
    });

    found.into_iter().flatten().min()
}

/// Filters seeds to speed up a search. `SIM_GUARD_ONLY=a,b+c` selects scenarios whose debug output contains `a`, or
/// both `b` and `c`.
fn is_likely(seed: u64) -> bool {
    let Ok(words) = std::env::var("SIM_GUARD_ONLY") else { return true };
    let scenario = format!("{:?}", Scenario::of(seed));
    words.split(',').any(|all| all.split('+').all(|word| scenario.contains(word)))
}

fn names(guards: &[Guard]) -> String {
    guards.iter().map(|guard| guard.name()).collect::<Vec<_>>().join("+")
}

#[test]
fn without_any_one_guard_a_seed_breaks() {
    let next = AtomicUsize::new(0);
    let stale = Mutex::new(Vec::new());
    on_threads(|| {
        while let Some((guard, shown)) = SHOWN.get(next.fetch_add(sampled(), Ordering::Relaxed)) {
            let (others, seed): (&[Guard], u64) = match *shown {
                By(seed) => (&[], seed),
                With(others, seed) => (others, seed),
                ByMachine | ByCopies | ByServer | ByState | BySends | ByJobs | ByDisks | ByBucket | ByWatches
                | ByStreams | ByTest => {
                    continue;
                }
            };

            match shows_with(*guard, others, seed) {
                Some(caught) => println!("{:24} seed {seed:5} {}", guard.name(), caught.broken),
                None => stale.lock().unwrap().push((*guard, others, seed)),
            }
        }
    });

    let stale = stale.into_inner().unwrap();
    let found: Vec<String> = stale
        .iter()
        .map(|(guard, others, seed)| {
            let first = if *seed >= link_faults::FIRST_SEED { link_faults::FIRST_SEED } else { 1 };
            let found = search((*guard, others), &(first..first + SEEDS_MAX));
            format!("{} with {}: {found:?}", guard.name(), names(others))
        })
        .inspect(|line| println!("{line}"))
        .collect();

    let missed: Vec<_> = found.iter().filter(|line| line.ends_with("None")).collect();
    assert!(missed.is_empty(), "none of {SEEDS_MAX} seeds breaks without: {missed:#?}");
}

#[test]
fn every_guard_is_in_the_table_and_in_the_document_with_its_seed() {
    let document = include_str!("guards.md");
    for guard in Guard::ALL {
        let entries: Vec<_> = SHOWN.iter().filter(|(listed, _)| listed == guard).collect();
        assert_eq!(entries.len(), 1, "{}", guard.name());

        let row = document.lines().find(|line| line.starts_with(&format!("| `{}` |", guard.name())));
        let row = row.unwrap_or_else(|| panic!("tests/sim/guards.md has no row for {}", guard.name()));
        let seed = match entries[0].1 {
            By(seed) => format!("| {seed}: "),
            With(others, seed) => format!("| {seed}, with `{}`: ", names(others)),
            ByMachine => in_world(*guard, MACHINES, "ring model"),
            ByCopies => in_world(*guard, COPIES, "replica model"),
            ByState => in_world(*guard, STATE, "stateful ring"),
            BySends => in_world(*guard, SENDS, "sends"),
            ByJobs => in_world(*guard, JOBS, "jobs"),
            ByDisks => in_world(*guard, DISKS, "disks"),
            ByBucket => in_world(*guard, BUCKET, "lost bucket"),
            ByWatches => in_world(*guard, WATCHES, "watches"),
            ByStreams => in_world(*guard, STREAMS, "stream consumers"),
            ByServer => {
                assert!(SERVERS.contains(&format!("without(&[Guard::{guard:?}])")), "{}", guard.name());
                "| server test: ".to_owned()
            }
            ByTest => "| dedicated test | `".to_owned(),
        };

        assert!(row.contains(&seed), "tests/sim/guards.md should say {seed:?} of {}: {row}", guard.name());
    }
}

fn in_world(guard: Guard, source: &str, world: &str) -> String {
    assert!(source.contains(&format!("(Guard::{guard:?}, ")), "{}: {world} does not show it", guard.name());
    format!("| {world}, seed ")
}

pub(crate) fn asked() -> Vec<Vec<Guard>> {
    let asked = std::env::var("SIM_GUARDS").unwrap_or_default();
    if asked == "all" {
        return Guard::ALL.iter().map(|guard| vec![*guard]).collect();
    }

    let named = |name: &str| {
        let found = Guard::ALL.iter().copied().find(|guard| guard.name() == name);
        found.unwrap_or_else(|| panic!("there is no guard {name:?}"))
    };

    let groups = asked.split(',').filter(|names| !names.is_empty());
    groups.map(|names| names.split('+').map(named).collect()).collect()
}

fn seeds_asked() -> Range<u64> {
    let Ok(text) = std::env::var("SIM_GUARD_SEEDS") else { return 1..SEEDS_MAX + 1 };
    let (first, end) = text.split_once("..").expect("SIM_GUARD_SEEDS is a..b");
    first.parse().expect("a seed")..end.parse().expect("a seed")
}

/// Does nothing unless `SIM_GUARDS` is set.
#[test]
#[allow(clippy::disallowed_methods)] // Wall time is only reported; the ring never sees it.
fn search_asked() {
    let seeds = seeds_asked();
    for guards in asked() {
        let began = Instant::now();
        let Some((guard, others)) = guards.split_first() else { continue };

        let caught = search((*guard, others), &seeds);
        println!("{:24} {:7.1} s {:?}", names(&guards), began.elapsed().as_secs_f64(), caught);
    }
}
