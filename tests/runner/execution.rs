//! Runs one test as a process and classifies the result.

use std::io::{Read, Seek};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use super::skip::MARKER;

#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    Passed,
    Skipped { missing_tool: String },
    Failed { output: String },
}

/// Runs the command, and kills it after `limit`.
pub fn execute(mut command: Command, limit: Duration) -> Outcome {
    // A file, because a pipe would stay open as long as any process that the test left behind.
    let mut log = tempfile::tempfile().unwrap();
    command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log.try_clone().unwrap());

    let mut child = command.spawn().unwrap();
    let started = Instant::now();
    let (ending, timed_out) = loop {
        match child.try_wait().unwrap() {
            Some(status) if status.success() => return Outcome::Passed,
            Some(status) => break (status.to_string(), false),
            None if started.elapsed() > limit => {
                child.kill().and_then(|()| child.wait()).unwrap();
                break (format!("killed after {limit:?}"), true);
            }
            // Most tests take milliseconds, and some take minutes.
            None => {
                std::thread::sleep((started.elapsed() / 10).clamp(Duration::from_millis(1), Duration::from_millis(50)))
            }
        }
    };

    let mut output = Vec::new();
    log.rewind().and_then(|()| log.read_to_end(&mut output)).unwrap();

    let output = String::from_utf8_lossy(&output);

    // A second panic or a hang is a failure, whatever came before it.
    let only_skipped = !timed_out && output.matches(" panicked at ").count() == 1;
    match output.lines().find_map(|line| line.strip_prefix(MARKER)) {
        Some(tool) if only_skipped => Outcome::Skipped { missing_tool: tool.to_owned() },
        _ => Outcome::Failed { output: format!("{output}\n{ending}") },
    }
}
