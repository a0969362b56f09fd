//! Node health: load, degradation and alerts. [`Ring::health`](crate::Ring::health) reports them for the whole ring.
//!
//! A node is *degraded* while it is overloaded or has repeated errors. An *alert* reports a condition that has
//! persisted.
//!
//! `meter` samples resource usage and `degradation` evaluates it. `rules` determines which conditions hold, and `alert`
//! turns persistent ones into alerts. `reports` stores the reports of all nodes. `activity` computes the rates in a
//! report, and `history` keeps their sums. All but `meter` are pure, and the node's monitor drives them once a second.
//! `verdict` judges the ring as a whole, and `capacity` says how full its state is.

mod activity;
mod alert;
mod capacity;
mod consumer_report;
mod degradation;
#[cfg(feature = "http")]
mod durability;
mod failing_calls;
mod history;
mod job_counts;
mod meter;
mod missing_nodes;
mod reports;
mod rules;
mod share;
#[cfg(feature = "http")]
mod verdict;

pub(crate) use activity::{ActivityReading, NodeActivity};
pub use alert::{Alert, AlertKind};
pub(crate) use alert::{AlertChange, AlertTracker};
#[cfg(feature = "http")]
pub(crate) use capacity::RingCapacity;
pub(crate) use capacity::StateOccupancy;
pub use consumer_report::ConsumerReport;
pub(crate) use degradation::DEGRADED_ABOVE;
pub(crate) use degradation::Degradation;
#[cfg(feature = "http")]
pub(crate) use durability::{Durability, DurabilityEvidence, Storage};
pub(crate) use failing_calls::CallCounts;
pub(crate) use history::SAMPLE_INTERVAL;
pub use job_counts::JobCounts;
pub(crate) use meter::Meter;
pub(crate) use meter::Usage;
pub(crate) use missing_nodes::MemberNames;
pub use reports::{Health, NodeLoad};
pub(crate) use reports::{HealthBoard, HealthReport, LOAD_STEPS};
pub use rules::Vitals;
pub(crate) use rules::{AlertRules, RingSignals};
pub(crate) use share::NodeShareEstimate;
#[cfg(feature = "http")]
pub(crate) use verdict::{HealthEvidence, HealthStatus, HealthVerdict, expected_replicas};

/// Exported as `internals::health`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::health::meter::Usage;
}
