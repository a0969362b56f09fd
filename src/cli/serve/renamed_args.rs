//! Settings that also work under an old name: `--data-dir`, `--snapshot-interval` and `--supervise`.
//!
//! A clap alias cannot have its own environment variable, so each old name is a hidden flag. A flag overrides a
//! variable, whichever name each uses. The `config` module handles the two names in settings files.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};

use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::help_headings;
use crate::config::is_same_value;

struct Spelling {
    flag: &'static str,
    variable: &'static str,
}

struct RenamedSetting {
    new: Spelling,
    old: Spelling,
    value_name: &'static str,
    /// The value of the flag when it is given without one.
    implied: Option<&'static str>,
    heading: &'static str,
    help: &'static str,
}

const DATA_DIR: RenamedSetting = RenamedSetting {
    new: Spelling { flag: "data-dir", variable: "NATS_RING_DATA_DIR" },
    old: Spelling { flag: "keep", variable: "NATS_RING_KEEP" },
    value_name: "DIR",
    implied: None,
    heading: help_headings::PERSISTENCE,
    help: "Save this node's replicas here on shutdown (up to 4 GB, unencrypted) and load them at startup \
           [default: none]",
};

const SNAPSHOT_INTERVAL: RenamedSetting = RenamedSetting {
    new: Spelling { flag: "snapshot-interval", variable: "NATS_RING_SNAPSHOT_INTERVAL" },
    old: Spelling { flag: "keep-every", variable: "NATS_RING_KEEP_EVERY" },
    value_name: "DURATION",
    implied: None,
    heading: help_headings::PERSISTENCE,
    help: "Survive crashes: keep a write-ahead log in --data-dir and take a snapshot this often, 10s to 1h \
           [default: off]",
};

const SUPERVISE: RenamedSetting = RenamedSetting {
    new: Spelling { flag: "supervise", variable: "NATS_RING_SUPERVISE" },
    old: Spelling { flag: "watched", variable: "NATS_RING_WATCHED" },
    value_name: "BOOL",
    implied: Some("true"),
    heading: help_headings::RING,
    help: "Run the node under a parent process that reports a crash, so failover does not wait for the lease to \
           expire. Does not restart the node [default: true]",
};

impl RenamedSetting {
    fn args(&self) -> [Arg; 2] {
        let arg = |name: &Spelling| {
            let arg = Arg::new(name.flag).long(name.flag).env(name.variable).value_name(self.value_name);
            match self.implied {
                Some(value) => arg.num_args(0..=1).default_missing_value(value),
                None => arg,
            }
        };
        [arg(&self.new).help(self.help).help_heading(self.heading), arg(&self.old).hide(true)]
    }

    fn value(&self, matches: &ArgMatches) -> Result<Option<String>, CliError> {
        let flag = |name: &Spelling| {
            let is_flag = matches.value_source(name.flag) == Some(ValueSource::CommandLine);
            matches.get_one::<String>(name.flag).filter(|_| is_flag).cloned()
        };
        let variable = |name: &Spelling| std::env::var(name.variable).ok().filter(|value| !value.is_empty());
        let (new, old) = (&self.new, &self.old);
        let from_flags =
            self.reconcile(&format!("--{}", new.flag), flag(new), &format!("--{}", old.flag), flag(old))?;
        let from_variables = self.reconcile(new.variable, variable(new), old.variable, variable(old))?;
        Ok(from_flags.or(from_variables))
    }

    /// Returns the value given under either name. Fails if both are given and differ.
    fn reconcile(
        &self,
        new_name: &str,
        new: Option<String>,
        old_name: &str,
        old: Option<String>,
    ) -> Result<Option<String>, CliError> {
        match (new, old) {
            (Some(new), Some(old)) if !is_same_value(self.new.flag, &new, &old) => {
                let (new, old) = (new.escape_debug(), old.escape_debug());
                let message = format!(
                    "{new_name} is '{new}' but {old_name}, the old name of the same setting, is '{old}': remove one of \
                     them"
                );
                Err(CliError::new(Code::Usage, message))
            }
            (new, old) => Ok(new.or(old)),
        }
    }
}

/// The values of the renamed settings. Each is an error if its old and new names were given different values. The error
/// is stored rather than returned by the parser, so that only commands that use the setting fail.
pub(super) struct RenamedArgs {
    pub(super) data_dir: Result<Option<String>, CliError>,
    pub(super) snapshot_interval: Result<Option<String>, CliError>,
    pub(super) supervise: Result<Option<String>, CliError>,
}

impl Args for RenamedArgs {
    fn augment_args(command: Command) -> Command {
        command.args([DATA_DIR, SNAPSHOT_INTERVAL, SUPERVISE].iter().flat_map(RenamedSetting::args))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for RenamedArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            data_dir: DATA_DIR.value(matches),
            snapshot_interval: SNAPSHOT_INTERVAL.value(matches),
            supervise: SUPERVISE.value(matches),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
