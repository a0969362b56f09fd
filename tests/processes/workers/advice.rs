//! Follows the advice of an alert as an operator would, with the `nats` CLI or with `nats-ring`.

use std::process::Command;

use super::fixture::{LIMIT, WorkerRing};
use crate::common::cli::nats_cli;
use crate::common::node::NodeProcess;

/// The first command in a text. It is in quotes, or it follows "run: " and ends with its clause.
fn command_in(advice: &str) -> &str {
    let (start, opening) = ["'nats", "run: nats"]
        .into_iter()
        .filter_map(|opening| Some((advice.find(opening)?, opening)))
        .min()
        .unwrap_or_else(|| panic!("no command in: {advice}"));

    let command = &advice[start + opening.len() - "nats".len()..];
    command.split(['\'', ';', ')', '\n']).next().unwrap()
}

impl WorkerRing {
    /// Runs the command in `advice`, confirms it if it asks, and returns its output.
    pub async fn follow(&self, advice: &str) -> String {
        match command_in(advice).split_once(' ').unwrap() {
            ("nats-ring", arguments) => self.run(arguments, 0).await,
            (_, arguments) if arguments.ends_with("--defaults") => self.nats(arguments).await,
            (_, arguments) => self.nats(&format!("{arguments} --force")).await,
        }
    }

    /// Like `follow`, for a command that opens an editor, in which this gives the settings new values.
    pub async fn follow_in_editor(&self, advice: &str, settings: &[(&str, &str)]) {
        let folder = tempfile::tempdir().unwrap();
        let editor = folder.path().join("editor.sh");

        let edits = String::from_iter(settings.iter().map(|(name, value)| format!("s/{name}: .*/{name}: {value}/;")));
        let script = format!(r#"text=$(sed '{edits}' "$1") && printf '%s\n' "$text" >"$1""#);
        std::fs::write(&editor, script).unwrap();

        let mut command = self.nats_command(command_in(advice).strip_prefix("nats ").unwrap());
        command.arg("--force").env("EDITOR", format!("sh {editor:?}"));

        output_of(command).await;
    }

    /// Runs the `nats` CLI with these space-separated arguments, and returns its output.
    pub async fn nats(&self, arguments: &str) -> String {
        output_of(self.nats_command(arguments)).await
    }

    fn nats_command(&self, arguments: &str) -> Command {
        let mut command = Command::new(nats_cli());
        command.args(["--no-context", "--server", &self.url, "--timeout", "60s"]).args(arguments.split_whitespace());

        command
    }
}

async fn output_of(command: Command) -> String {
    let process = NodeProcess::spawn_command(&format!("{command:?}"), command);
    assert_eq!(process.wait_exit(LIMIT).await, Some(0));

    process.log()
}
