//! The parts of a call's operation: its name, and an optional parameter that only its service reads.

pub(crate) const OPERATION_PARAMETER_SEPARATOR: char = ';';

/// Returns the name and the parameter. Metrics and traces show only the name.
pub(crate) fn split_operation(operation: &str) -> (&str, Option<&str>) {
    match operation.split_once(OPERATION_PARAMETER_SEPARATOR) {
        Some((name, parameter)) => (name, Some(parameter)),
        None => (operation, None),
    }
}
