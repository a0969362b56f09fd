//! `completion`: prints a shell completion script.

use std::io::Write;

use clap::{Args, CommandFactory};
use clap_complete::Shell;

use super::args::Cli;
use super::common::output::CommandResult;

pub(super) const EXAMPLES: &str = "\
Examples:
  nats-ring completion bash > ~/.local/share/bash-completion/completions/nats-ring
  nats-ring completion zsh > ~/.zfunc/_nats-ring
  nats-ring completion fish > ~/.config/fish/completions/nats-ring.fish";

#[derive(Args)]
pub(in crate::cli) struct CompletionArgs {
    /// Shell to generate the script for
    shell: Shell,
}

pub(super) fn completion(args: &CompletionArgs) -> CommandResult {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "nats-ring", &mut script);

    if args.shell == Shell::Bash {
        // clap_complete escapes the hyphen of the program's name differently in case labels, which then never match.
        script = String::from_utf8_lossy(&script).replace("nats__subcmd__ring", "nats__ring").into_bytes();
    }

    Ok(std::io::stdout().write_all(&script)?)
}
