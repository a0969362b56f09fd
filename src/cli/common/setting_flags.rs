//! Builds a command's flags from the table of settings, and collects their values.
//!
//! A command adds the flags that it wants with `#[command(args(…))]`, and flattens one [`SettingArgs`].

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};

use super::help_headings::{HTTP, MEMORY, NATS, OBSERVABILITY, PERSISTENCE, RING, STATE, STREAM};
use crate::config::{SETTINGS, Setting, SettingGroup, SettingScope, SettingSources, ValueKind, variable_name};

/// Tells settings from a command's own options of the same name, such as `--consistency` and `--wait`.
const ID_PREFIX: &str = "setting:";
const CONFIG: &str = "config";

/// Adds `--config`, and collects the values of all the command's settings.
#[derive(Clone)]
pub(in crate::cli) struct SettingArgs(pub(in crate::cli) SettingSources);

impl Args for SettingArgs {
    fn augment_args(command: Command) -> Command {
        let flag = Arg::new(CONFIG).long(CONFIG).env(variable_name(CONFIG)).value_parser(value_parser!(PathBuf));

        command.arg(flag.value_name("FILE").help("Settings file (.toml, .yaml or .json) with flag names as keys"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut sources = SettingSources { file: matches.get_one(CONFIG).cloned(), ..SettingSources::default() };

        for id in matches.ids().map(clap::Id::as_str) {
            let Some(name) = id.strip_prefix(ID_PREFIX) else { continue };
            let items: Vec<String> = matches.get_many(id).into_iter().flatten().cloned().collect();

            let is_flag = matches.value_source(id) == Some(ValueSource::CommandLine);
            let layer = if is_flag { &mut sources.flags } else { &mut sources.variables };
            layer.insert(name.to_owned(), items.join(","));
        }

        Ok(Self(sources))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The flags of the selected settings, under their groups' headings.
pub(in crate::cli) fn setting_flags(is_selected: impl Fn(&Setting) -> bool) -> Vec<Arg> {
    let selected = SETTINGS.iter().filter(|setting| is_selected(setting));

    selected.flat_map(|setting| setting.names().map(|name| flag(setting, name))).collect()
}

/// The flags of one setting, listed among the command's own options with this help.
pub(in crate::cli) fn described_flags(name: &str, help: &'static str) -> Vec<Arg> {
    let flags = setting_flags(|setting| setting.name == name).into_iter().map(|flag| flag.help_heading(None::<&str>));

    flags.map(|flag| if flag.get_long() == Some(name) { flag.help(help) } else { flag }).collect()
}

/// The flags with which any command connects to NATS.
pub(in crate::cli) fn connection_flags() -> Vec<Arg> {
    setting_flags(|setting| setting.scope == SettingScope::Everywhere && setting.group == SettingGroup::Nats)
}

fn flag(setting: &Setting, name: &'static str) -> Arg {
    let flag = Arg::new(format!("{ID_PREFIX}{name}"))
        .long(name)
        .env(variable_name(name))
        .hide_env_values(true)
        .help_heading(heading(setting.group));

    if setting.secret_file == Some(name) {
        return flag.value_name("FILE").help(format!("File containing the value of --{}", setting.name));
    }

    let default = setting.described_default.or(setting.default).map(|default| format!(" [default: {default}]"));
    let flag = flag.value_name(setting.value_name).help(format!("{}{}", setting.help, default.unwrap_or_default()));

    match setting.kind {
        ValueKind::Text => flag,
        ValueKind::Number => flag.allow_negative_numbers(true),
        ValueKind::List => flag.action(ArgAction::Append),
        // Without the `=`, the flag would take the key in `get --nats-tls-first KEY` as its value.
        ValueKind::Boolean => {
            flag.num_args(0..=1).default_missing_value("true").require_equals(setting.scope == SettingScope::Everywhere)
        }
    }
}

fn heading(group: SettingGroup) -> Option<&'static str> {
    match group {
        SettingGroup::Nats => Some(NATS),
        SettingGroup::Http => Some(HTTP),
        SettingGroup::Ring => Some(RING),
        SettingGroup::Memory => Some(MEMORY),
        SettingGroup::Persistence => Some(PERSISTENCE),
        SettingGroup::Observability => Some(OBSERVABILITY),
        SettingGroup::State => Some(STATE),
        SettingGroup::Stream => Some(STREAM),
        SettingGroup::Worker => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::{ConfigError, NatsConfig};

    fn nats_config(arguments: &[&str]) -> Result<NatsConfig, ConfigError> {
        let command = SettingArgs::augment_args(Command::new("any")).args(connection_flags()).no_binary_name(true);
        let SettingArgs(sources) = SettingArgs::from_arg_matches(&command.get_matches_from(arguments)).unwrap();

        NatsConfig::new(sources.resolve()?.nats()?)
    }

    #[test]
    fn flags_produce_connection_settings() {
        let flags = ["--nats", "tls://a,b", "--nats-tls-first", "--nats-inbox-prefix", "_INBOX.me"];
        let parsed = nats_config(&flags).unwrap();

        assert_eq!(parsed.servers, ["tls://a", "b"]);
        assert_eq!((parsed.tls.first, parsed.inbox_prefix.as_deref()), (true, Some("_INBOX.me")));
    }

    #[test]
    fn invalid_flags_are_rejected() {
        for invalid in [["--nats-key", "a.key"], ["--context", "a/b"], ["--nats-user", "a"]] {
            assert!(nats_config(&invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn an_explicit_false_overrides_the_settings_file() {
        let file = tempfile::NamedTempFile::with_suffix(".toml").unwrap();
        std::fs::write(&file, "nats-tls-first = true").unwrap();

        for (value, first) in [("false", false), ("0", false), ("No", false), ("OFF", false), ("1", true)] {
            let flags = ["--config", file.path().to_str().unwrap(), &format!("--nats-tls-first={value}")];
            assert_eq!(nats_config(&flags).unwrap().tls.first, first, "{value}");
        }
    }
}
