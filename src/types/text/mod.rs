//! Reads text that users have written, and explains its mistakes.

mod duration;
mod json_error;
#[cfg(feature = "http")]
mod nearest_name;

pub(crate) use duration::parse_duration;
pub(crate) use json_error::describe_json_error;
#[cfg(feature = "http")]
pub(crate) use nearest_name::nearest_name;
