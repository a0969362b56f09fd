//! Node health: load, degradation and alerts. [`Ring::health`](crate::Ring::health) reports them for the whole ring.
//!
//! `meter` samples resource usage and `degradation` evaluates it. `rules` determines which conditions hold, and `alert`
//! turns persistent ones into alerts. `board` stores the reports of all nodes. All but `meter` are pure, and the node's
//! monitor drives them once a second.

mod alert;
mod board;
mod degradation;
mod meter;
mod rules;

pub use alert::{Alert, AlertKind};
pub(crate) use alert::{AlertChange, AlertTracker};
pub use board::{Health, NodeLoad};
pub(crate) use board::{HealthBoard, HealthReport, LOAD_STEPS};
pub use degradation::DEGRADED_ABOVE;
pub(crate) use degradation::Degradation;
pub(crate) use meter::Meter;
pub use meter::Usage;
pub use rules::Vitals;
pub(crate) use rules::{AlertRules, RingSignals};
