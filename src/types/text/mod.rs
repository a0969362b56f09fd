//! Explains mistakes in text that users have written.

mod json_error;
mod nearest_name;

pub(crate) use json_error::describe_json_error;
pub(crate) use nearest_name::nearest_name;
