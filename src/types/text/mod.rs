//! Reads text that users or callers have written, and explains its mistakes.

mod duration;
mod json_error;
#[cfg(feature = "http")]
mod nearest_name;
mod operation;
mod size;

pub(crate) use duration::parse_duration;
pub(crate) use json_error::describe_json_error;
#[cfg(feature = "http")]
pub(crate) use nearest_name::nearest_name;
#[cfg(feature = "cli")]
pub(crate) use operation::OPERATION_PARAMETER_SEPARATOR;
pub(crate) use operation::split_operation;
pub(crate) use size::describe_bytes;
