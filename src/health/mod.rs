//! How nodes are: their load, whether they are degraded, and alerts. [`Ring::health`](crate::Ring::health) has it for the whole ring.
//!
//! `meter` reads what the process uses, `degradation` judges that; `rules` says which conditions hold, `alert` turns those that last into
//! alerts; `board` keeps what all nodes report. All but `meter` are pure: a node's monitor feeds them once a second.

mod alert;
mod board;
mod degradation;
mod meter;
mod rules;

pub use alert::{Alert, AlertKind};
pub(crate) use alert::{AlertBook, AlertChange};
pub use board::{Health, NodeLoad};
pub(crate) use board::{HealthBoard, HealthReport, LOAD_STEPS};
pub use degradation::DEGRADED_ABOVE;
pub(crate) use degradation::Degradation;
pub(crate) use meter::Meter;
pub use meter::Usage;
pub use rules::Vitals;
pub(crate) use rules::{AlertRules, RingSigns};
