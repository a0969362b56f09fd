//! The jobs that a handler offers.

use std::collections::BTreeMap;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct JobLimits {
    /// The operations, each with the number of its jobs that may run at once on this node.
    pub(crate) by_operation: BTreeMap<String, usize>,
    /// Why a worker's list, or an entry of it, is ignored.
    pub(crate) problem: Option<String>,
}

impl JobLimits {
    pub(crate) fn get(&self, operation: &str) -> Option<usize> {
        self.by_operation.get(operation).copied()
    }

    /// Explains an operation that has no limit.
    pub(in crate::state) fn describe_missing(&self, operation: &str) -> String {
        match &self.problem {
            Some(problem) => format!(r#"the worker has no valid entry for '{operation}' under "jobs": {problem}"#),
            None => format!(r#"the worker does not list '{operation}' under "jobs", as in {{"{operation}": 10}}"#),
        }
    }
}
