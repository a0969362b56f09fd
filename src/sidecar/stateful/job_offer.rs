//! Reads the field `jobs` of a worker's health response. Does no I/O.
//!
//! A worker that starts no jobs may use the field for something else, so a value of another form is no error.

use serde::Deserialize;
use serde_json::Value;

use super::contract::parse_object;
use crate::sidecar::contract::OPERATIONS_MAX;
use crate::state::{JobLimits, check_job_operation};
use crate::types::{JsonText, parse_json_value};

const EXPECTED: &str = r#"expected each operation with the number of jobs that may run at once, as in {"charge": 20}"#;
/// Jobs may take this fraction (1/n) of the open files. Callers, watches and the logs need the rest.
const DESCRIPTOR_DIVISOR: u64 = 5;

#[derive(Default, Deserialize)]
struct JobFields<'a> {
    #[serde(borrow)]
    jobs: Option<JsonText<'a>>,
}

#[derive(Debug, Default)]
pub(super) struct JobOffer {
    pub(super) limits: JobLimits,
    pub(super) warnings: Vec<String>,
}

impl JobOffer {
    /// `descriptors` is the node's limit of open files.
    pub(super) fn parse(health: &[u8], descriptors: Option<u64>) -> Self {
        let JobFields { jobs } = parse_object(health).unwrap_or_default();
        let mut limits = jobs.map(parse_limits).unwrap_or_default();

        let mut warnings = Vec::new();
        warnings.extend(
            limits.problem.as_ref().map(|problem| format!(r#"invalid "jobs" in the worker's /health: {problem}"#)),
        );
        warnings.extend(fit_descriptors(&mut limits, descriptors));

        Self { limits, warnings }
    }
}

fn parse_limits(jobs: JsonText<'_>) -> JobLimits {
    let rejected = |problem| JobLimits { problem: Some(problem), ..JobLimits::default() };

    let Ok(Value::Object(entries)) = parse_json_value(jobs.as_str().as_bytes()) else {
        return rejected(format!("{EXPECTED}, but found {:.64}", jobs.as_str()));
    };

    let mut limits = JobLimits::default();
    let mut problems = Vec::new();

    for (operation, value) in entries.iter().filter(|(_, value)| !value.is_null()) {
        match parse_limit(operation, value) {
            Ok(limit) => _ = limits.by_operation.insert(operation.clone(), limit),
            Err(problem) => problems.push(problem),
        }
    }

    if limits.by_operation.len() > OPERATIONS_MAX {
        return rejected(format!("it lists more than {OPERATIONS_MAX} operations"));
    }

    JobLimits { problem: (!problems.is_empty()).then(|| format!("{:.500}", problems.join("; "))), ..limits }
}

fn parse_limit(operation: &str, value: &Value) -> Result<usize, String> {
    check_job_operation(operation)?;

    match value.as_f64() {
        Some(limit) if limit >= 0.0 && limit.fract() == 0.0 => Ok(limit.min(u32::MAX.into()) as usize),
        _ => Err(format!("the limit of '{operation}' is {:.64}, and not a whole number such as 20", value.to_string())),
    }
}

/// Lowers all limits in proportion if their connections would not fit, and then returns a warning.
fn fit_descriptors(limits: &mut JobLimits, descriptors: Option<u64>) -> Option<String> {
    let available = descriptors.unwrap_or(u64::MAX) / DESCRIPTOR_DIVISOR;
    let wanted: u64 = limits.by_operation.values().map(|limit| *limit as u64).sum();
    if wanted <= available {
        return None;
    }

    for limit in limits.by_operation.values_mut().filter(|limit| **limit > 0) {
        *limit = ((*limit as u128 * u128::from(available) / u128::from(wanted)) as usize).max(1);
    }

    Some(format!("this node runs only {available} jobs at once; for more, raise its limit of open files"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits_of(offer: &JobOffer) -> Vec<usize> {
        offer.limits.by_operation.values().copied().collect()
    }

    #[test]
    fn an_invalid_entry_is_named_with_its_value_and_the_others_stay() {
        for (entry, problem) in [
            (r#""mail": "5""#, r#"'mail' is "5""#),
            (r#""mail": -1"#, "'mail' is -1"),
            (r#""mail": 0.5"#, "'mail' is 0.5"),
            (r#""send mail": 5"#, "'send mail' must have"),
        ] {
            let offer = JobOffer::parse(format!(r#"{{"jobs": {{"a": 20.0, "b": null, {entry}}}}}"#).as_bytes(), None);

            assert_eq!(limits_of(&offer), [20]);
            assert!(offer.warnings[0].contains(problem), "{offer:?}");
        }
    }

    #[test]
    fn limits_that_exceed_the_open_files_shrink_in_proportion_and_none_to_zero() {
        let health = br#"{"jobs": {"a": 3000, "b": 999, "c": 1, "d": 0}}"#;
        assert_eq!(limits_of(&JobOffer::parse(health, Some(20_000))), [3000, 999, 1, 0]);

        let lowered = JobOffer::parse(health, Some(1000));
        assert_eq!(limits_of(&lowered), [150, 49, 1, 0]);
        assert!(lowered.warnings[0].contains("only 200 jobs"));
    }
}
