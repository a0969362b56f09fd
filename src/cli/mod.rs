//! The `nats-ring` program. Start at `run`.
//!
//! Logs go to stderr. On failure, the last line is `nats-ring: <problem>: <remedy>` and the exit code is one of those
//! in `exit`.
//!
//! - Command line: `args` and `nats_args` define it, `arguments` normalises it, `renamed` handles old flag names, and
//!   `help` renders the help.
//! - Running a node: `login` builds the NATS credentials, `start` assembles the node, `serve` runs it, and `otlp`
//!   exports its spans.
//! - Crash reporting: `parent` and `life_file`.
//! - Other commands: `commands` queries or changes a running ring, and `dev` runs a local ring.

mod allocator;
mod args;
mod normalise;
mod commands;
mod dev;
mod exit;
mod help;
mod http_client;
mod incarnation_file;
mod logging;
mod login;
mod memory_limit;
mod nats_args;
#[cfg(feature = "otlp")]
mod otlp;
mod supervisor;
mod renamed_args;
mod lifecycle;
mod signals;
mod startup;
mod stores;
mod status_text;

use std::ffi::OsString;
use std::io::ErrorKind::BrokenPipe;
use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::error::{Error, ErrorKind};
use clap::{CommandFactory, FromArgMatches};

pub use allocator::give_freed_memory_back_at_once;
pub use exit::{Code, Failure};

use crate::config::{AddedConfig, Config};
use args::{Cli, Command};

/// Runs the program and returns its exit code.
pub fn run(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    let ended = match parse(&arguments) {
        Ok(cli) => match cli.into_command() {
            Command::Serve(args) => args.into_config().and_then(|(config, added)| run_node(&arguments, config, added)),
            Command::Client(command) => {
                // A misspelt variable could make the command act on the wrong ring.
                for slip in normalise::typo_warnings(&Cli::command()) {
                    let _ = writeln!(io::stderr(), "nats-ring: {slip}");
                }
                commands::run(*command).map(|()| ExitCode::SUCCESS)
            }
            Command::Dev(args) => dev::dev(*args).map(|()| ExitCode::SUCCESS),
            Command::Demo(args) => dev::demo(args).map(|()| ExitCode::SUCCESS),
        },
        Err(error) => usage(&error, &arguments).map(|()| ExitCode::SUCCESS),
    };
    ended.unwrap_or_else(|failure| {
        // stderr may be closed.
        let _ = writeln!(io::stderr(), "{failure}");
        ExitCode::from(failure.code as u8)
    })
}

fn parse(arguments: &[OsString]) -> Result<Cli, Error> {
    let program = normalise::without_empty_variables(Cli::command());
    let arguments = normalise::command_first(normalise::with_two_dashes(arguments), &program);
    let mut matches = program.try_get_matches_from(&arguments).map_err(|error| match error.kind() {
        // Help is rendered only on request. The second parse selects the command and the form.
        ErrorKind::DisplayHelp => help::install(Cli::command()).try_get_matches_from(&arguments).err().unwrap_or(error),
        _ => error,
    })?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut Cli::command()))
}

fn run_node(arguments: &[OsString], config: Config, added: AddedConfig) -> Result<ExitCode, Failure> {
    logging::start(config.log_format)?;
    let no_runtime = |error| Failure::internal("cannot start the async runtime", error);
    if added.supervise && !supervisor::is_supervised() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(no_runtime)?;
        return runtime.block_on(supervisor::run(arguments, &config));
    }
    normalise::typo_warnings(&Cli::command()).iter().for_each(|slip| tracing::warn!("{slip}"));
    let runtime = tokio::runtime::Runtime::new().map_err(no_runtime)?;
    let ended = {
        #[cfg(feature = "otlp")]
        let _export =
            added.otlp.as_deref().map(|url| otlp::Export::start(url, &config, runtime.handle())).transpose()?;
        runtime.block_on(lifecycle::serve(config, added))
    };
    // Do not let remaining tasks delay the exit.
    runtime.shutdown_background();
    ended.map(|()| ExitCode::SUCCESS)
}

/// Prints the help or version if requested. Converts any other parse error into a one-line usage failure.
fn usage(parse_error: &Error, arguments: &[OsString]) -> Result<(), Failure> {
    if matches!(parse_error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) {
        return match parse_error.print() {
            // A closed pipe (`| head`) is not an error.
            Err(error) if error.kind() != BrokenPipe => Err(Failure::internal("cannot print the help", error)),
            _ => Ok(()),
        };
    }
    let text = parse_error.to_string();
    // Drop clap's trailing hints, which read badly on one line.
    let ends = |line: &str| line.starts_with("Usage:") || line.starts_with("tip:");
    let lines = text.lines().map(str::trim).take_while(|line| !ends(line));
    let words: Vec<&str> = lines.filter(|line| !line.is_empty() && !line.starts_with("For more")).collect();
    let what = words.join(" ");
    let what = normalise::as_typed(what.strip_prefix("error: ").unwrap_or(&what), arguments);
    let what = normalise::negative_value(&what, arguments).unwrap_or(what);
    let command = normalise::command_path(arguments, &Cli::command());
    Err(Failure::new(Code::Usage, format!("{what}: see {command} --help")))
}
