//! Decides which environment variables apply, and warns of those that are probably a mistake.

use clap::builder::Resettable;
use clap::{Arg, ArgMatches, Command};

use super::common::exit::{CliError, Code};
use crate::config::{Setting, VARIABLE_PREFIX, find_setting};

const USER_VARIABLE: &str = "NATS_RING_NATS_USER";
const PASSWORD_VARIABLE: &str = "NATS_RING_NATS_PASSWORD";
const PASSWORD_FILE_VARIABLE: &str = "NATS_RING_NATS_PASSWORD_FILE";
/// Minimum similarity to a known variable, from 0 to 1, for a name to count as a typo. Other names may belong to
/// another program: Kubernetes sets variables such as `NATS_RING_SERVICE_HOST` for a service named `nats-ring`.
const TYPO_SIMILARITY_MIN: f64 = 0.75;

/// Former names, with today's. A node that only warned of one would start without its data or its log.
const RENAMED: [(&str, &str); 3] = [
    ("NATS_RING_KEEP", "NATS_RING_DATA_DIR"),
    ("NATS_RING_KEEP_EVERY", "NATS_RING_SNAPSHOT_INTERVAL"),
    ("NATS_RING_WATCHED", "NATS_RING_SUPERVISE"),
];

pub(super) fn reject_renamed() -> Result<(), CliError> {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let Some((former, current)) = RENAMED.into_iter().find(|(former, _)| is_set(former)) else { return Ok(()) };

    Err(CliError::new(Code::Usage, format!("{former} is no longer a setting: rename it to {current}")))
}

/// Makes the program ignore empty variables.
pub(super) fn without_empty(program: Command) -> Command {
    let has_empty_variable = |flag: &Arg| variable(flag).is_some_and(is_unset);
    let ignore_if_empty = |flag: Arg| if has_empty_variable(&flag) { flag.env(Resettable::Reset) } else { flag };

    // Rewriting the flags of all commands would slow down every start.
    let is_affected = program.get_arguments().any(has_empty_variable);
    let program = if is_affected { program.mut_args(ignore_if_empty) } else { program };

    program.mut_subcommands(without_empty)
}

fn variable(argument: &Arg) -> Option<&str> {
    argument.get_env()?.to_str()
}

fn is_empty(name: &str) -> bool {
    std::env::var_os(name).is_some_and(|value| value.is_empty())
}

fn is_unset(name: &str) -> bool {
    let has_value = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());

    // An empty password counts as set if a user name is set too, because a NATS user may have an empty password.
    let is_password = name == PASSWORD_VARIABLE && has_value(USER_VARIABLE) && !has_value(PASSWORD_FILE_VARIABLE);
    is_empty(name) && !is_password
}

/// Returns a warning for each variable that looks like a misspelt setting, and for each empty secret of the command
/// that `matches` selects.
pub(super) fn warnings(program: &Command, matches: &ArgMatches) -> Vec<String> {
    let of_sidecar = program.find_subcommand("sidecar").into_iter().flat_map(Command::get_arguments);
    let known: Vec<&str> = program.get_arguments().chain(of_sidecar).filter_map(variable).collect();
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());

    names.filter_map(|name| typo_warning(&name, &known)).chain(empty_secret_warnings(program, matches)).collect()
}

/// An empty secret is usually a template or a secret store that failed to supply the value.
fn empty_secret_warnings(command: &Command, matches: &ArgMatches) -> Vec<String> {
    if let Some((name, matches)) = matches.subcommand() {
        return command.find_subcommand(name).map_or_else(Vec::new, |command| empty_secret_warnings(command, matches));
    }

    let secrets = command
        .get_arguments()
        .filter(|argument| argument.get_long().and_then(find_setting).is_some_and(Setting::holds_credentials));

    let warning = |name| {
        let effect = if is_unset(name) { "it is ignored" } else { "the password is empty" };
        format!("{name} is set but empty, so {effect}: give it a value or unset it")
    };

    secrets.filter_map(variable).filter(|name| is_empty(name)).map(warning).collect()
}

fn typo_warning(name: &str, known: &[&str]) -> Option<String> {
    if known.contains(&name) {
        return None;
    }

    let suffix = name.strip_prefix(VARIABLE_PREFIX)?;

    // Other programs accept `NAME_FILE` for any variable.
    if let Some(base) = name.strip_suffix("_FILE").filter(|base| known.contains(base)) {
        return Some(format!("ignoring unknown variable {name}: did you mean {base}?"));
    }

    let similarity =
        |other: &&str| strsim::normalized_damerau_levenshtein(suffix, other.trim_start_matches(VARIABLE_PREFIX));
    let nearest = known
        .iter()
        .max_by(|a, b| similarity(a).total_cmp(&similarity(b)))
        .filter(|other| similarity(other) >= TYPO_SIMILARITY_MIN)?;

    Some(format!("ignoring unknown variable {name}: did you mean {nearest}?"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_variable_is_reported_with_a_suggestion() {
        let known = ["NATS_RING_MEMORY", "NATS_RING_NATS_USER", "NATS_RING_HTTP"];
        let warning = typo_warning("NATS_RING_MEMMORY", &known);
        assert!(warning.is_some_and(|warning| warning.ends_with("did you mean NATS_RING_MEMORY?")));

        for not_a_typo in ["NATS_RING_MEMORY", "NATS_RING_SERVICE_HOST", "NATS_RING_PORT_8080_TCP", "MEMMORY"] {
            assert_eq!(typo_warning(not_a_typo, &known), None, "{not_a_typo}");
        }
    }
}
