//! Decides whether nodes with failing write-ahead logs rule out stopping a node. Pure.

use std::collections::BTreeMap;

use super::bucket_view::BucketView;
use super::overview::effective_replicas;
use super::preview::other_members;
use super::types::Reason;
use crate::types::{Consistency, NodeName};

const CODE: &str = "log_failing";

/// The nodes whose log is stalled or failing, each with the reason.
pub(super) type LogProblems = BTreeMap<NodeName, String>;

/// Objects if too few working logs would remain without `node`. A failing log does not protect its replicas, and holds
/// up sends unless a majority of the replicas can do without it.
pub(super) fn objection(view: &BucketView, problems: &LogProblems, node: &NodeName) -> Option<Reason> {
    let config = view.effective_config();
    let replicas = effective_replicas(view, &config);
    let needed = config.consistency.replicas_needed(replicas).max(Consistency::Quorum.replicas_needed(replicas));

    let others = other_members(view, node);
    let remaining = others.iter().filter(|member| !member.draining).map(|member| &member.id.node);

    objection_among(&Vec::from_iter(remaining), needed, problems, node)
}

fn objection_among(remaining: &[&NodeName], needed: usize, problems: &LogProblems, node: &NodeName) -> Option<Reason> {
    let (failing, problem) = remaining.iter().find_map(|other| problems.get_key_value(*other))?;

    let working = remaining.iter().filter(|other| !problems.contains_key(**other)).count();
    if working >= needed {
        return None;
    }

    let message = format!(
        "without '{node}', {working} of the {needed} required nodes could save writes to disk; '{failing}' cannot, \
         because {problem}: repair that disk first"
    );

    Some(Reason { code: CODE, message })
}

/// Warns if the log of `node` itself fails. The ring can spare that node, and an operator may have to stop it to repair
/// the disk.
pub(super) fn warning(problems: &LogProblems, node: &NodeName) -> Option<Reason> {
    let problem = problems.get(node)?;
    let message =
        format!("'{node}' may not save its replicas, or start again, until its disk is repaired, because {problem}");

    Some(Reason { code: CODE, message })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_stop_is_rejected_only_if_failing_logs_leave_too_few_working_ones() {
        let name = |name: char| NodeName::new(name.to_string()).unwrap();
        let is_rejected = |(remaining, failing): (&str, &str)| {
            let remaining = Vec::from_iter(remaining.chars().map(name));
            let problems = failing.chars().map(|node| (name(node), "it is full".to_owned())).collect();

            objection_among(&Vec::from_iter(&remaining), 2, &problems, &name('a')).is_some()
        };

        assert_eq!([("bc", "b"), ("bc", "abc"), ("bcd", "bc")].map(is_rejected), [true; 3]);
        assert_eq!([("bc", "a"), ("bcd", "b"), ("b", "")].map(is_rejected), [false; 3]);
    }
}
