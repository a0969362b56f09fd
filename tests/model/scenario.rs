//! The features that one seed combines, and the random choices of a run.

use std::collections::BTreeSet;

use nats_ring::types::RandomSource;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Batches,
    LargeBatches,
    Ttl,
    Sliding,
    Tags,
    Permits,
    /// Options that a command must either honour or reject.
    Fields,
    ReplicaReads,
    NearCache,
    Watchers,
    ReadThrough,
    WriteThrough,
    WriteBehind,
    /// Values that violate the table's check constraint.
    Check,
    ForeignKey,
    /// `HEAD` as the REST form of `exists`, for keys with a table.
    HeadOfRows,
    Joins,
    Drains,
    Crashes,
    /// Commands at `eventual`, which a node executes on the short path if it owns the key.
    Eventual,
}

/// Each feature's name in `MODEL_WITHOUT`, and the percentage of seeds that draw it.
const FEATURES: [(Feature, &str, u64); 20] = [
    (Feature::Batches, "batches", 50),
    (Feature::LargeBatches, "large-batches", 10),
    (Feature::Ttl, "ttl", 60),
    (Feature::Sliding, "sliding", 25),
    (Feature::Tags, "tags", 50),
    (Feature::Permits, "permits", 40),
    (Feature::Fields, "fields", 30),
    (Feature::ReplicaReads, "replica-reads", 40),
    (Feature::NearCache, "near-cache", 40),
    (Feature::Watchers, "watchers", 50),
    (Feature::ReadThrough, "read-through", 15),
    (Feature::WriteThrough, "write-through", 35),
    (Feature::WriteBehind, "write-behind", 50),
    (Feature::Check, "check", 60),
    (Feature::ForeignKey, "foreign-key", 30),
    (Feature::Joins, "joins", 35),
    (Feature::Drains, "drains", 35),
    (Feature::Crashes, "crashes", 30),
    (Feature::HeadOfRows, "head-of-rows", 50),
    (Feature::Eventual, "eventual", 70),
];

/// The ring's sliding TTL, if it has one.
pub(crate) const SLIDING_TTL_MS: u64 = 4000;

impl Feature {
    pub(crate) fn all_but(kept: Self) -> Vec<Self> {
        FEATURES.into_iter().map(|(feature, ..)| feature).filter(|feature| *feature != kept).collect()
    }

    pub(crate) fn named(name: &str) -> Self {
        let names = FEATURES.map(|(_, name, _)| name);
        let found = FEATURES.iter().find(|(_, known, _)| *known == name);
        found.unwrap_or_else(|| panic!("unknown feature {name:?}; expected one of {names:?}")).0
    }
}

/// How the cache uses the table behind a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    None,
    Read,
    WriteThrough,
    WriteBehind,
}

impl Mode {
    pub(crate) fn writes(self) -> bool {
        matches!(self, Self::WriteThrough | Self::WriteBehind)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    features: BTreeSet<Feature>,
}

impl Scenario {
    pub(crate) fn draw(seed: u64, without: &[Feature]) -> Self {
        let dice = Dice::new(seed, 0);
        let drawn = FEATURES.iter().filter(|(feature, _, percent)| dice.chance(*percent) && !without.contains(feature));
        Self { seed, features: drawn.map(|(feature, ..)| *feature).collect() }
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The first database mode that was drawn.
    pub(crate) fn mode(&self) -> Mode {
        let modes = [
            (Feature::ReadThrough, Mode::Read),
            (Feature::WriteThrough, Mode::WriteThrough),
            (Feature::WriteBehind, Mode::WriteBehind),
        ];

        modes.into_iter().find(|(feature, _)| self.has(*feature)).map_or(Mode::None, |(_, mode)| mode)
    }

    pub(crate) fn mode_of(&self, key: &str) -> Mode {
        if key.starts_with("mem:") || key.starts_with("session:") { Mode::None } else { self.mode() }
    }

    pub(crate) fn moves_partitions(&self) -> bool {
        [Feature::Joins, Feature::Drains, Feature::Crashes].into_iter().any(|feature| self.has(feature))
    }
}

/// One stream of random choices. Each task has its own, so that its choices do not depend on the other tasks.
pub(crate) struct Dice(RandomSource);

impl Dice {
    pub(crate) fn new(seed: u64, stream: u64) -> Self {
        Self(RandomSource::seeded(seed.wrapping_mul(1024).wrapping_add(stream)))
    }

    pub(crate) fn below(&self, limit: u64) -> u64 {
        self.0.number() % limit
    }

    pub(crate) fn chance(&self, percent: u64) -> bool {
        self.below(100) < percent
    }

    pub(crate) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }
}
