//! The top level of the command line: its commands, examples and exit codes.

use clap::{Parser, Subcommand};

use super::commands::ClientCommand;
use super::data::lock::{self, LockArgs};
use super::dev::{DemoArgs, DevArgs};
use super::serve::ServeArgs;
use super::show_config::{self, ConfigArgs};
use super::sidecar::{self, SidecarArgs};

const AFTER_HELP: &str = "\
Examples:
  nats-ring dev                          # a local NATS server and three nodes
  nats-ring --node node-1 --http :8081   # one node, with NATS on localhost:4222
  nats-ring set greeting hello --ttl 5m
  nats-ring dev --state -- ./worker      # three stateful workers, each with a sidecar
  nats-ring get --help                   # every command has its own help";

const AFTER_LONG_HELP: &str = "\
Precedence: flags, then environment variables, the --config file, the NATS context and the defaults.
Long flags also work with one dash: -node node-1.

Examples:
  nats-server -js -a 127.0.0.1 -sd nats    # start NATS in another terminal
  nats-ring --node node-1 --http :8081     # start a ring with one node
  nats-ring --node node-2 --http :8082     # add a second node
  nats-ring --config ring.toml --zone a --weight 2
  nats-ring --context prod --node node-1   # use the servers and credentials of a nats CLI context
  nats-ring --data-dir /var/lib/nats-ring --snapshot-interval 1m
  NATS_RING_HTTP_TOKEN=change-me nats-ring --nats nats://a:4222,nats://b:4222 --http 0.0.0.0:8080
  nats-ring status                         # check the ring
  nats-ring get --help                     # every command has its own help

Signals:
  TERM, INT and (on Linux) HUP drain the node: it hands off its partitions with their entries, then
  exits. A second signal, at least one second later, stops the node immediately.

Exit codes:
  0    success; a node drained and left the ring
  1    internal error
  2    invalid flag, variable, settings file or request
  3    NATS is unusable: unreachable within --wait, no JetStream, too old, or a TLS error
  4    NATS rejected the credentials or denied a required permission
  5    cannot bind the HTTP address
  6    a running node already has this name
  7    the settings conflict with those the ring was created with
  8    the drain did not finish
  9    the node shut itself down: a hook hung, a task kept failing, or its worker did not start
  10   key, node or partition not found
  11   a safety or health check failed: safe-to-stop, drain or --check
  12   the ring does not exist, or no node responds
  13   rejected and not executed: a temporary error or a failed condition
  14   outcome unknown: the request may have been executed
  130  interrupted by a signal; for a node, by a second signal during the drain";

/// The whole command line.
#[derive(Parser)]
#[command(
    name = "nats-ring",
    version,
    about = "A ring on NATS that gives every key one owner: for your own services, stateful workers, stream \
             consumers and a replicated cache. Without a command, nats-ring runs a cache node.",
    after_help = AFTER_HELP,
    after_long_help = AFTER_LONG_HELP,
    args_conflicts_with_subcommands = true
)]
pub(super) struct Cli {
    #[command(subcommand)]
    command: Option<CliCommand>,
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Subcommand)]
pub(super) enum CliCommand {
    /// Run a cache node (the default command)
    #[command(after_help = AFTER_HELP, after_long_help = AFTER_LONG_HELP)]
    Serve(Box<ServeArgs>),
    /// Run a node on behalf of a worker in any language
    #[command(after_help = sidecar::EXAMPLES)]
    Sidecar(Box<SidecarArgs>),
    /// Check a node's settings and show where each comes from
    #[command(after_help = show_config::EXAMPLES)]
    Config(Box<ConfigArgs>),
    #[command(flatten)]
    Client(Box<ClientCommand>),
    /// Run a command while holding a lock
    #[command(after_help = lock::EXAMPLES)]
    Lock(Box<LockArgs>),
    /// Run a local NATS server and several nodes, with a live view
    Dev(Box<DevArgs>),
    /// Run a one-minute demo in which nodes join, drain and fail under load
    Demo(DemoArgs),
}

impl Cli {
    /// Returns the command to run, which defaults to `serve`.
    pub(super) fn into_command(self) -> CliCommand {
        self.command.unwrap_or_else(|| CliCommand::Serve(Box::new(self.serve)))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    /// Splits a shell line into words, up to its first operator or comment. Returns `None` if it does not run the
    /// program.
    fn parse_invocation(line: &str) -> Option<Vec<String>> {
        let mut words = vec![String::new()];
        let mut quoted = false;
        for c in line.chars() {
            match c {
                '\'' => quoted = !quoted,
                '|' | '>' | '<' | '#' | '&' if !quoted => break,
                ' ' if !quoted => words.push(String::new()),
                c => words.last_mut().unwrap().push(c),
            }
        }

        let words: Vec<String> = words.into_iter().filter(|word| !word.is_empty()).collect();
        let program = words.iter().position(|word| word == "nats-ring")?;
        let only_variables_precede = words[..program].iter().all(|word| word.contains('='));

        only_variables_precede.then(|| words[program..].to_vec())
    }

    #[test]
    fn every_command_has_examples_and_every_example_parses() {
        let mut example_count = 0;
        let program = Cli::command();
        for command in std::iter::once(&program).chain(program.get_subcommands()) {
            let name = command.get_name();
            let mut invocations = Vec::new();
            for help in command.get_after_help().into_iter().chain(command.get_after_long_help()) {
                let help = help.to_string();
                let (_, examples) = help.split_once("Examples:\n").unwrap_or_else(|| panic!("{name} has no examples"));
                invocations.extend(examples.lines().take_while(|line| !line.is_empty()).filter_map(parse_invocation));
            }

            assert!(!invocations.is_empty(), "{name}: no example calls the program");

            for words in invocations {
                if let Err(error) = Cli::command().try_get_matches_from(&words) {
                    assert_eq!(error.kind(), clap::error::ErrorKind::DisplayHelp, "{words:?}: {error}");
                }

                let is_own_example = name == "nats-ring" || name == "serve" || words[1] == name;
                assert!(is_own_example, "{name} has an example of another command: {words:?}");

                example_count += 1;
            }
        }

        assert!(example_count > 20, "{example_count} examples found");
    }

    #[test]
    fn every_command_that_has_settings_takes_a_settings_file() {
        let program = Cli::command();
        let mut to_visit = vec![&program];
        let mut without_file = Vec::new();

        while let Some(command) = to_visit.pop() {
            let has_flag = command.get_arguments().any(|flag| flag.get_long() == Some("config"));
            if !has_flag && !command.has_subcommands() {
                without_file.push(command.get_name());
            }

            to_visit.extend(command.get_subcommands().filter(|command| !command.is_hide_set()));
        }

        assert_eq!(without_file, ["demo", "completion"]);
    }

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_top_level_accepts_the_same_flags_as_serve() {
        let program = Cli::command();
        let flags = |command: &clap::Command| -> Vec<String> {
            command.get_arguments().filter_map(|arg| arg.get_long().map(str::to_owned)).collect()
        };

        assert_eq!(flags(&program), flags(program.find_subcommand("serve").unwrap()));
    }
}
