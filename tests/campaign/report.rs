//! Campaign statistics, and the folder that retains the history and logs of a failed run.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::checker::Evidence;
use crate::history::{Action, Counts, Moment, Operation, Outcome as OperationOutcome};
use crate::planted_violations::Recorded;
use crate::schedule::{Kind, Planned, Step, StressKind, Topology};

/// Maximum number of failure reasons printed.
const REASONS: usize = 12;

/// The result of a round.
pub struct Outcome {
    pub figures: Figures,
    pub counts: Counts,
    /// Violations found.
    pub wrong: Vec<String>,
}

/// Statistics of a round.
#[derive(Debug)]
pub struct Figures {
    topology: Topology,
    began: Moment,
    /// When the clients stopped.
    pub ended: Moment,
    faults: BTreeMap<Kind, usize>,
    stresses: BTreeMap<StressKind, usize>,
    /// Longest recovery time for each kind of fault, measured from the end of the fault.
    settled_after: BTreeMap<Kind, Duration>,
    /// Number of unsuccessful operations for each reason.
    reasons: BTreeMap<String, usize>,
    joins: usize,
    drains: usize,
    /// Longest interval without a successful operation, per partition.
    gaps: Vec<Duration>,
    /// Time that clients spent on unsuccessful operations, and on all operations.
    lost: (Duration, Duration),
    /// Lines with the statistics that only one workload has.
    pub remarks: Vec<String>,
}

impl Figures {
    pub fn new(topology: Topology, began: Moment) -> Self {
        Self {
            topology,
            began,
            ended: began,
            faults: BTreeMap::new(),
            stresses: BTreeMap::new(),
            settled_after: BTreeMap::new(),
            reasons: BTreeMap::new(),
            joins: 0,
            drains: 0,
            gaps: Vec::new(),
            lost: Default::default(),
            remarks: Vec::new(),
        }
    }

    pub fn count(&mut self, step: &Step, settled_after: Option<Duration>) {
        *self.faults.entry(step.fault.kind).or_default() += 1;

        if let Some(stress) = &step.stress {
            *self.stresses.entry(stress.kind).or_default() += 1;
        }

        if let Some(settled_after) = settled_after {
            let longest = self.settled_after.entry(step.fault.kind).or_default();
            *longest = settled_after.max(*longest);
        }

        match step.planned {
            Some(Planned::Join(_)) => self.joins += 1,
            Some(Planned::Drain(_)) => self.drains += 1,
            None => {}
        }
    }

    /// Computes the statistics that derive from the clients' history.
    pub fn measure_operations(&mut self, operations: &[Operation], partitions: usize) {
        let mut answered: Vec<Vec<Moment>> = vec![vec![self.began]; partitions];
        for operation in operations.iter().filter(|operation| operation.asked <= self.ended) {
            let took = Duration::from_nanos(operation.answered - operation.asked);
            let ok = matches!(operation.outcome, OperationOutcome::Ok { .. });
            self.lost.0 += if ok { Duration::ZERO } else { took };
            self.lost.1 += took;

            if let Some(reason) = reason(&operation.outcome) {
                *self.reasons.entry(reason).or_default() += 1;
            }

            if ok && !matches!(operation.action, Action::Append(_)) {
                answered[operation.key % partitions].push(operation.answered);
            }
        }

        self.gaps = answered.into_iter().map(|answered| longest_gap(answered, self.ended)).collect();
    }

    /// Computes the statistics of a round of the cache workload.
    pub fn measure(&mut self, evidence: &Evidence<'_>) {
        self.measure_operations(evidence.operations, evidence.partitions);

        let owners_changed = evidence.cache.changes() + evidence.writers.changes();
        let losses: usize = (0..evidence.partitions).map(|p| evidence.cache.losses(p).len()).sum();
        let evictions = evidence.cache.evictions.len() + evidence.writers.evictions.len();

        let accepted = evidence.writes.iter().filter(|write| write.accepted).count();
        let refused = evidence.writes.len() - accepted;

        self.remarks.push(format!(
            "changes of owner {owners_changed}, of them without a handover {losses}; evictions {evictions}; sink: {accepted} taken, {refused} refused"
        ));
    }

    fn print(&self, counts: Counts) {
        let topology = self.topology;
        let sum = counts.all();
        let length = Duration::from_nanos(self.ended - self.began);
        let mut gaps = self.gaps.clone();

        gaps.sort_unstable();
        let median = gaps.get(gaps.len() / 2);
        let longest = gaps.last();

        eprintln!("\n{topology:?}, {length:.0?}: {sum} operations, {:.2} % ok ({counts:?})", counts.share_ok() * 100.0);
        eprintln!(
            "  longest time a partition answered nothing: {:.1?}, median of partitions {:.1?}; {:.1} % of clients' waiting was for nothing",
            longest.unwrap_or(&Duration::ZERO),
            median.unwrap_or(&Duration::ZERO),
            100.0 * self.lost.0.as_secs_f64() / self.lost.1.as_secs_f64().max(f64::MIN_POSITIVE)
        );

        eprintln!("  faults: {:?}, joins {}, drains {}", self.faults, self.joins, self.drains);
        eprintln!("  stresses: {:?}", self.stresses);
        self.remarks.iter().for_each(|remark| eprintln!("  {remark}"));
        eprintln!("  whole again at the latest after: {:.1?}", self.settled_after);

        let mut reasons: Vec<_> = self.reasons.iter().map(|(reason, count)| (count, reason)).collect();
        reasons.sort_unstable();
        reasons.iter().rev().take(REASONS).for_each(|(count, reason)| eprintln!("  {count:5} {reason}"));
    }
}

/// The failure reason, with numbers masked so that similar failures are grouped.
fn reason(outcome: &OperationOutcome) -> Option<String> {
    let (how, why) = match outcome {
        OperationOutcome::Ok { .. } => return None,
        OperationOutcome::Fail(why) => ("fail", why),
        OperationOutcome::Unknown(why) | OperationOutcome::Absurd(why) => ("unknown", why),
    };

    let plain = |c: char| if c.is_ascii_digit() { '#' } else { c };
    let mut text: String = why.chars().map(plain).take(160).collect();
    while text.contains("##") {
        text = text.replace("##", "#");
    }

    Some(format!("{how}: {text}"))
}

fn longest_gap(mut answered: Vec<Moment>, ended: Moment) -> Duration {
    answered.push(ended);
    answered.sort_unstable();

    let longest = answered.windows(2).map(|two| two[1] - two[0]).max();
    Duration::from_nanos(longest.unwrap_or(0))
}

/// The results of all rounds.
#[derive(Default)]
pub struct Summary(Vec<Outcome>);

impl Summary {
    pub fn add(&mut self, outcome: Outcome) {
        outcome.figures.print(outcome.counts);
        outcome.wrong.iter().for_each(|why| eprintln!("  WRONG: {why}"));
        self.0.push(outcome);
    }

    fn counts(&self) -> Counts {
        self.0.iter().fold(Counts::default(), |sum, outcome| sum.plus(outcome.counts))
    }

    pub fn print(&self, workload: &str) {
        if self.0.is_empty() {
            return;
        }

        let mut faults: BTreeMap<Kind, usize> = BTreeMap::new();
        for (kind, count) in self.0.iter().flat_map(|outcome| &outcome.figures.faults) {
            *faults.entry(*kind).or_default() += count;
        }

        let counts = self.counts();
        let longest = self.0.iter().flat_map(|outcome| &outcome.figures.gaps).max();
        eprintln!(
            "\nall rounds of {workload}: {} operations, {:.2} % ok; longest gap {:.1?}; faults {faults:?}",
            counts.all(),
            counts.share_ok() * 100.0,
            longest.unwrap_or(&Duration::ZERO)
        );
    }

    /// The violations of all rounds.
    pub fn violations(&self) -> Vec<String> {
        self.0.iter().flat_map(|outcome| outcome.wrong.clone()).collect()
    }

    /// The violations of all rounds, plus one if the success rate is below `share_ok`.
    pub fn wrong(&self, share_ok: f64) -> Vec<String> {
        let mut wrong = self.violations();

        if !self.0.is_empty() && self.counts().share_ok() < share_ok {
            wrong.push(format!(
                "{:.1} % of operations were ok, not {:.0} %",
                self.counts().share_ok() * 100.0,
                share_ok * 100.0
            ));
        }

        wrong
    }
}

/// The output folder of a campaign.
pub struct Kept(PathBuf);

impl Kept {
    /// Creates an empty `target/faults/<seed>`.
    pub fn under(seed: u64) -> Self {
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap().join("faults").join(seed.to_string());
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).unwrap();

        Self(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn round(&self, number: u64, variant: impl Debug) -> KeptRound {
        let path = self.0.join(format!("{number}-{variant:?}").to_lowercase());
        fs::create_dir_all(&path).unwrap();
        KeptRound(path)
    }

    pub fn remove(&self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// The output folder of a round.
pub struct KeptRound(PathBuf);

impl KeptRound {
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Appends a timestamped line to `faults.log`.
    pub fn note(&self, what: &str) {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos();
        let mut file = OpenOptions::new().create(true).append(true).open(self.0.join("faults.log")).unwrap();
        writeln!(file, "{at} {what}").unwrap();
    }

    /// Saves the checker's input and the violations.
    pub fn keep(&self, recorded: &Recorded, wrong: &[String]) {
        self.keep_history(&recorded.operations, wrong);
        self.keep_list("cache-records.txt", &recorded.cache);
        self.keep_list("writers-records.txt", &recorded.writers);
        self.keep_list("sink.txt", &recorded.writes);
    }

    /// Saves the clients' history and the violations.
    pub fn keep_history(&self, operations: &[Operation], wrong: &[String]) {
        let json: Vec<_> = operations.iter().map(|operation| serde_json::to_string(operation).unwrap()).collect();

        fs::write(self.0.join("history.jsonl"), json.join("\n")).unwrap();
        fs::write(self.0.join("wrong.txt"), wrong.join("\n")).unwrap();
    }

    /// Saves one item per line.
    pub fn keep_list<T: Debug>(&self, file: &str, items: &[T]) {
        let lines: Vec<_> = items.iter().map(|item| format!("{item:?}")).collect();
        fs::write(self.0.join(file), lines.join("\n")).unwrap();
    }
}
