//! The settings that a seed gives the ring and its streams.

use std::time::Duration;

use nats_ring::types::RandomSource;
use serde_json::{Value, json};

use crate::workers::Storage;

pub(super) const STREAM: &str = "JOBS";
pub(super) const LETTER_STREAM: &str = "DEAD";
pub(super) const LETTER_SUBJECT: &str = "dead.jobs";
pub(super) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// From this seed on, the handler gets batches.
pub(super) const FIRST_BATCH_SEED: u64 = 1_000_000;
/// From this seed on, the ring has state, and a turn takes several messages.
pub(super) const FIRST_LIST_SEED: u64 = 2_000_000;

/// The stream of the dead letters, until an operator repairs it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LetterRetention {
    KeepsAll,
    InterestWithoutConsumer,
    /// This limit allows only a few letters.
    Limited(&'static str),
}

impl LetterRetention {
    pub(super) fn config(self) -> Value {
        let mut config = json!({ "name": LETTER_STREAM, "subjects": [LETTER_SUBJECT], "retention": "limits" });

        match self {
            Self::KeepsAll => {}
            Self::InterestWithoutConsumer => config["retention"] = "interest".into(),
            Self::Limited(limit) => config[limit] = 3.into(),
        }

        config
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct StreamScenario {
    pub(super) retention: &'static str,
    pub(super) is_stateful: bool,
    pub(super) storage: Storage,
    pub(super) has_filters: bool,
    pub(super) has_batches: bool,
    pub(super) messages_per_turn: usize,
    pub(super) letters: Option<LetterRetention>,
    /// Whether nodes only join and drain, and the stream loses nothing.
    pub(super) is_planned: bool,
    /// The ring searches by time and filters differently on older servers.
    server_version: &'static str,
}

impl StreamScenario {
    pub(super) fn of_seed(seed: u64) -> Self {
        let rng = RandomSource::seeded(seed);
        let has_lists = seed >= FIRST_LIST_SEED;
        let is_stateful = has_lists || seed % 5 >= 3;

        let letters = [
            LetterRetention::KeepsAll,
            LetterRetention::KeepsAll,
            LetterRetention::InterestWithoutConsumer,
            LetterRetention::Limited("max_msgs"),
            LetterRetention::Limited("max_msgs_per_subject"),
        ];

        Self {
            retention: if is_stateful { "limits" } else { ["limits", "interest", "workqueue"][(seed % 5) as usize] },
            is_stateful,
            storage: if is_stateful { Storage::of_seed(seed) } else { Storage::Memory },
            has_batches: if has_lists { seed % 5 >= 3 } else { seed >= FIRST_BATCH_SEED },
            has_filters: rng.hits(0.35),
            letters: rng.hits(0.7).then(|| letters[rng.up_to(4) as usize]),
            is_planned: rng.hits(0.2),
            server_version: if rng.hits(0.5) { "2.11.11" } else { "2.15.1" },
            messages_per_turn: if has_lists { [2, 5, 1000][rng.up_to(2) as usize] } else { 1 },
        }
    }

    pub(super) fn stream_config(&self) -> Value {
        let metadata = json!({ "_nats.ver": self.server_version });
        json!({ "name": STREAM, "subjects": ["jobs.>"], "retention": self.retention, "metadata": metadata })
    }

    pub(super) fn filters(&self) -> &'static [&'static str] {
        if self.has_filters { &["jobs.*.paid", "jobs.*.sent"] } else { &[] }
    }

    pub(super) fn is_filtered_by_server(&self) -> bool {
        self.has_filters && self.retention != "limits"
    }
}
