//! The parts of a call's operation: its name, and an optional parameter that only its service reads.

pub(crate) const OPERATION_PARAMETER_SEPARATOR: char = ';';

/// Returns the name and the parameter. Metrics and traces show only the name.
pub(crate) fn split_operation(operation: &str) -> (&str, Option<&str>) {
    match operation.split_once(OPERATION_PARAMETER_SEPARATOR) {
        Some((name, parameter)) => (name, Some(parameter)),
        None => (operation, None),
    }
}

/// The only operation that changes data although it is retried like a read. The released `Resend` cannot express that,
/// so the name carries it, through any `Caller`.
pub(crate) const GET_AND_TOUCH: &str = "get-and-touch";

/// Whether a call may change data.
#[inline]
pub(crate) fn may_write(is_retried_as_read: bool, operation: &str) -> bool {
    !is_retried_as_read || operation == GET_AND_TOUCH
}
