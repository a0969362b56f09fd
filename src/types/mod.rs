//! Basic types shared by all other layers.
//!
//! This module does no I/O. Identifiers are validated on construction, so they can be used unescaped in a subject, a KV
//! key or a URL.

mod decimal;
mod error_code;
#[doc(hidden)]
pub mod guard;
mod hash;
mod ids;
mod process;
mod random;
mod read_from;
mod replication;
mod request_id;
mod restart;
mod striped;
mod throttle;
mod time;
mod timeout;
mod version;

pub use decimal::{Decimal, InvalidDecimal};
pub(crate) use error_code::http_status_of;
pub use error_code::{ErrorCode, Executed};
pub use hash::{KeyHash, UnknownKeyHash};
pub use ids::{
    Epoch, FencingToken, Generation, Incarnation, InvalidName, NAME_MAX_BYTES, NodeId, NodeName, PartitionCount,
    PartitionId, RingName,
};
pub use process::Process;
pub use random::Chance;
pub use read_from::{ReadFrom, UnknownReadFrom};
pub use replication::{Consistency, CopyRules, Factor, InvalidFactor, OnLoss, UnknownConsistency, UnknownOnLoss};
pub use request_id::{InvalidRequestName, Once, REQUEST_NAME_MAX_BYTES, RequestId};
pub(crate) use restart::panics;
pub(crate) use striped::Striped;
pub use throttle::Throttle;
pub use time::{BootClock, Clock, ManualClock, Time};
pub(crate) use timeout::within;
pub use version::{Version, VersionError};
