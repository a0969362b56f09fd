//! The `nats-ring` program. Start at [`run`].
//!
//! Logs go to stderr. On failure, the last line is `nats-ring: <problem>: <remedy>` and the exit code is a `Code`.
//!
//! The sub-layers, each of which uses only earlier ones:
//!
//! 1. `common`: exit codes, logging, shared flags, requests to the ring and output.
//! 2. `serve` runs a cache node, and `sidecar` a node for a worker.
//! 3. `data`: the commands that read and write entries.
//! 4. `backup`: exports and imports them.
//! 5. `bench`: measures a running ring.
//! 6. `admin`: the commands that show or change the ring itself.
//! 7. `dev`: runs a local ring, for `dev` and `demo`.
//!
//! The files beside this one assemble the command line: `args` and `commands` list the commands. Before parsing,
//! `normalise` rewrites the arguments and `variables` selects the environment variables. `secret_args` keeps secrets
//! out of usage errors. `help` and `completion` generate their output from clap's command tree.
//! `show_config` is `nats-ring config`.

mod admin;
mod args;
mod backup;
mod bench;
mod commands;
mod common;
mod completion;
mod data;
mod dev;
mod help;
mod normalise;
mod secret_args;
mod serve;
mod show_config;
mod sidecar;
mod variables;

use std::ffi::OsString;
use std::io::ErrorKind::BrokenPipe;
use std::process::ExitCode;

use clap::error::{ContextKind, Error, ErrorKind};
use clap::{Arg, ArgMatches, Command, CommandFactory, FromArgMatches};

use crate::types::nearest_name;

pub(crate) use common::exit::{CliError, Code};
pub use serve::configure_allocator;

use args::{Cli, CliCommand};
use common::logging;
use common::output::print_warning;
use data::lock::watchdog;

/// Runs the program and returns its exit code.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    run_arguments(arguments.into_iter().collect())
}

/// Not generic, or the program's crate would compile a second copy of much of the library, after the library's build.
fn run_arguments(arguments: Vec<OsString>) -> ExitCode {
    if arguments.get(1).is_some_and(|argument| argument == crate::sidecar::REAPER_ARGUMENT) {
        crate::sidecar::reap();
        return ExitCode::SUCCESS;
    }

    if arguments.get(1).is_some_and(|argument| argument == crate::sidecar::LAUNCHER_ARGUMENT) {
        crate::sidecar::launch(&arguments[2..]);
        return ExitCode::FAILURE;
    }

    if arguments.get(1).is_some_and(|argument| argument == watchdog::ARGUMENT) {
        return finish(watchdog::run(&arguments[2..]));
    }

    let result = match parse(&arguments) {
        Ok((cli, matches)) => run_command(cli.into_command(), &arguments, &matches),
        Err(error) => usage(&error, &arguments).map(|()| ExitCode::SUCCESS),
    };

    finish(result)
}

fn run_command(command: CliCommand, arguments: &[OsString], matches: &ArgMatches) -> Result<ExitCode, CliError> {
    let warnings = || variables::warnings(&Cli::command(), matches);

    if matches!(command, CliCommand::Serve(_) | CliCommand::Sidecar(_) | CliCommand::Config(_)) {
        variables::reject_renamed()?;
    }

    match command {
        CliCommand::Serve(args) => serve::run(arguments, *args, warnings),
        CliCommand::Sidecar(args) => sidecar::run(arguments, *args, warnings),
        CliCommand::Config(args) => {
            let own_matches = matches.subcommand().map_or(matches, |(_, matches)| matches);
            show_config::run(*args, own_matches, warnings()).map(|()| ExitCode::SUCCESS)
        }
        CliCommand::Client(command) => {
            print_variable_warnings(matches);
            commands::run(*command).map(|()| ExitCode::SUCCESS)
        }
        CliCommand::Lock(args) => {
            print_variable_warnings(matches);
            data::lock::run(*args)
        }
        CliCommand::Dev(args) => dev::dev(*args).map(|()| ExitCode::SUCCESS),
        CliCommand::Demo(args) => dev::demo(args).map(|()| ExitCode::SUCCESS),
    }
}

fn finish(result: Result<ExitCode, CliError>) -> ExitCode {
    logging::finish(result.as_ref().err());
    result.unwrap_or_else(|failure| ExitCode::from(failure.code as u8))
}

/// A misspelt variable could make a command act on the wrong ring.
fn print_variable_warnings(matches: &ArgMatches) {
    for warning in variables::warnings(&Cli::command(), matches) {
        print_warning(&warning);
    }
}

fn parse(arguments: &[OsString]) -> Result<(Cli, ArgMatches), Error> {
    let arguments = normalise::with_two_dashes(arguments);
    let program = variables::without_empty(Cli::command());
    let arguments = normalise::command_first(arguments, &program);

    let matches = program.try_get_matches_from(&arguments).map_err(|error| match error.kind() {
        // The custom help is rendered only on request. Parsing again with it installed makes clap select the right
        // subcommand's help, in the short or long form.
        ErrorKind::DisplayHelp => help::install(Cli::command()).try_get_matches_from(&arguments).err().unwrap_or(error),
        _ => error,
    })?;

    let cli = Cli::from_arg_matches(&matches)?;
    Ok((cli, matches))
}

/// Prints the help or version if requested. Converts any other parse error into a one-line usage failure.
fn usage(parse_error: &Error, arguments: &[OsString]) -> Result<(), CliError> {
    if matches!(parse_error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        return match parse_error.print() {
            // A closed pipe (`| head`) is not an error.
            Err(error) if error.kind() != BrokenPipe => Err(CliError::internal("cannot print the help", error)),
            _ => Ok(()),
        };
    }
    if parse_error.kind() == ErrorKind::Io {
        return Err(CliError::new(Code::Usage, parse_error.to_string().trim_start_matches("error: ")));
    }

    let message = secret_args::misread_secret_message(parse_error, arguments)
        .unwrap_or_else(|| one_line_message(parse_error, arguments));

    let program = Cli::command();
    let (command, path) = normalise::named_command(arguments, &program);
    let suggestion = suggestion(parse_error, command).map(|name| format!(" (did you mean '{name}'?)"));

    Err(CliError::new(Code::Usage, format!("{message}{}: see {path} --help", suggestion.unwrap_or_default())))
}

fn one_line_message(parse_error: &Error, arguments: &[OsString]) -> String {
    let text = secret_args::redacted(parse_error);

    // Drop clap's trailing hints, which read badly on one line.
    let is_trailer = |line: &str| line.starts_with("Usage:") || line.starts_with("tip:");
    let lines = text.lines().map(str::trim).take_while(|line| !is_trailer(line));
    let words: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with("For more")).collect();
    let message = words.join(" ");
    let message = normalise::as_typed(message.trim_prefix("error: "), arguments);

    normalise::negative_value_message(&message, arguments).unwrap_or(message)
}

/// Finds the command or flag that a rejected argument stands for.
/// `command` is the last one that the arguments name correctly.
fn suggestion(error: &Error, command: &Command) -> Option<String> {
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
