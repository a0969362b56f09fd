//! Finds the command or flag that a rejected argument stands for.

use clap::error::{ContextKind, Error, ErrorKind};
use clap::{Arg, Command};

use crate::types::nearest_name;

/// `command` is the last one that the arguments name correctly.
pub(super) fn suggestion(error: &Error, command: &Command) -> Option<String> {
    if !matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand) {
        return None;
    }

    let rejected = error.get(ContextKind::InvalidSubcommand).or(error.get(ContextKind::InvalidArg))?.to_string();
    if let Some(flag) = rejected.strip_prefix("--") {
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set()).filter_map(Arg::get_long);
        return nearest_name(flag, flags).map(|name| format!("--{name}"));
    }

    let commands = command.get_subcommands().filter(|command| !command.is_hide_set());
    nearest_name(&rejected, commands.map(Command::get_name)).map(str::to_owned)
}
