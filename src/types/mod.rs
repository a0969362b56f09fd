//! Basic types: identifiers, versions, replication settings, error codes and time.
//!
//! This module does no I/O. Identifiers are validated on construction, so they can be used unescaped in a subject, a KV
//! key or a URL.

mod admission;
mod attempts;
mod binary;
mod compact;
mod decimal;
mod error_code;
mod escape;
mod flow;
pub(crate) mod guard;
mod hash;
mod host_clocks;
mod ids;
mod json;
mod process;
mod random;
mod read_from;
mod replication;
mod request_id;
mod request_totals;
mod restart;
mod service_facts;
mod striped;
mod subject;
mod text;
mod throttle;
mod time;
mod timeout;
mod version;

pub(crate) use admission::{AdmissionBudget, BudgetPermit, BudgetShare, OVERLOADED_HEADER};
pub(crate) use attempts::AttemptRecord;
pub(crate) use binary::{BinaryError, append_binary};
pub(crate) use compact::{CollectByInsertion, SharedSort, spawn_boxed};
pub use decimal::{Decimal, InvalidDecimal};
pub use error_code::{ErrorCode, Executed};
pub(crate) use error_code::{NOT_EXECUTED, OUTCOME_UNKNOWN, http_status_of};
pub(crate) use escape::{escape_bytes, has_escaped_bytes, key_text, unescape_bytes};
pub(crate) use flow::{Backoff, ChunkWindow, DeliveryRate, ResponseTimes, SendWindow, ThreadLimit, WindowRange};
pub(crate) use hash::server_partition;
pub use hash::{KeyHash, UnknownKeyHash};
pub(crate) use host_clocks::HostClocks;
#[cfg(feature = "cli")]
pub(crate) use ids::NAME_MAX_BYTES;
pub use ids::{
    Epoch, FencingToken, Generation, Incarnation, InvalidName, NodeId, NodeName, PartitionCount, PartitionId, RingName,
};
#[cfg(feature = "cli")]
pub(crate) use json::append_json_field;
#[cfg(test)]
pub(crate) use json::json_nested_in_strings;
#[cfg(feature = "http")]
pub(crate) use json::parse_json_object;
pub(crate) use json::{JsonText, Scanner, has_escape, json_field, parse_json, parse_json_value, strip_bom};
pub use process::Process;
pub use random::RandomSource;
pub use read_from::{ReadFrom, UnknownReadFrom};
pub use replication::{
    Consistency, Factor, InvalidFactor, OnLoss, ReplicationSettings, UnknownConsistency, UnknownOnLoss,
};
pub(crate) use request_id::REQUEST_ID_MAX_BYTES;
pub use request_id::{DedupInfo, InvalidRequestId, RequestId};
pub(crate) use request_totals::RequestTotals;
pub(crate) use request_totals::{LATENCY_BOUNDS_MICROS, LATENCY_BUCKETS};
pub(crate) use restart::run_catching_panic;
pub(crate) use service_facts::ServiceFacts;
pub(crate) use service_facts::{StateFacts, StoreFacts};
pub(crate) use striped::Striped;
pub(crate) use subject::covers;
#[cfg(feature = "cli")]
pub(crate) use text::OPERATION_PARAMETER_SEPARATOR;
#[cfg(feature = "http")]
pub(crate) use text::nearest_name;
pub(crate) use text::{
    GET_AND_TOUCH, describe_bytes, describe_json_error, may_write, parse_duration, split_operation, truncate,
};
pub(crate) use throttle::Throttle;
#[cfg(test)]
pub(crate) use time::ManualClock;
pub use time::{BootClock, Clock, Time};
pub(crate) use timeout::lazy_timeout;
pub use version::{Version, VersionError};

/// Exported as `internals::types`.
#[cfg(feature = "internals")]
#[allow(missing_docs)]
pub(crate) mod for_tests {
    pub use crate::types::time::ManualClock;

    #[cfg(feature = "guard-switches")]
    pub mod guard {
        pub use crate::types::guard::{Guard, without};
    }
}
