//! Logging to stderr, filtered by `RUST_LOG` (default `info`). The NATS client's logs are reduced unless `RUST_LOG`
//! names `async_nats`.
//!
//! A node logs through a `LogQueue`, and never waits for stderr. Other commands write directly.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write as _};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

use super::exit::{CliError, Code};
use super::log_queue::LogQueue;
use crate::config::LogFormat;

const FILTER_VARIABLE: &str = "RUST_LOG";
const DEFAULT_LEVEL: &str = "info";
/// While disconnected, the NATS client logs every connection attempt, 20 times per second. `Connection` already logs
/// disconnects and reconnects. Naming this target in `RUST_LOG` overrides the filter.
const CONNECT_ATTEMPTS_FILTER: &str = "async_nats::connector=off";
/// The NATS client's other messages duplicate this crate's. `RUST_LOG` can override this too.
const NATS_CLIENT_FILTER: &str = "async_nats=warn";
/// Levels that log less than `NATS_CLIENT_FILTER`. If `RUST_LOG` is one of them, it applies to the NATS client too.
const QUIETER_LEVELS: [&str; 2] = ["off", "error"];
/// How long an exiting process waits for stderr to accept the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

static QUEUE: OnceLock<Arc<LogQueue>> = OnceLock::new();

/// Translates level names common in other programs, such as `warning`. `EnvFilter` would treat them as targets and log
/// nothing.
fn normalise_levels(directives: &str) -> String {
    let standard_level = |word: &str| {
        match word.trim().to_lowercase().as_str() {
            "warning" => "warn",
            "err" | "fatal" | "critical" => "error",
            "information" | "notice" => "info",
            "verbose" => "debug",
            "none" => "off",
            _ => return word.to_owned(),
        }
        .to_owned()
    };

    let normalise_directive = |directive: &str| match directive.rsplit_once('=') {
        Some((target, level)) => format!("{target}={}", standard_level(level)),
        None => standard_level(directive),
    };

    directives.split(',').map(normalise_directive).collect::<Vec<_>>().join(",")
}

/// Starts logging only if `RUST_LOG` is set. By default a client command prints only its output, or one error line.
///
/// # Errors
/// Returns a [`CliError`] if `RUST_LOG` is invalid.
pub(in crate::cli) fn start_if_enabled() -> Result<(), CliError> {
    if std::env::var_os(FILTER_VARIABLE).is_some() { install(LogFormat::Text, io::stderr) } else { Ok(()) }
}

/// Starts the logging of a node, including its panic messages. Call at most once per process, and [`finish`] before the
/// process exits.
///
/// # Errors
/// Returns a [`CliError`] if `RUST_LOG` is invalid.
pub(in crate::cli) fn start(format: LogFormat) -> Result<(), CliError> {
    let report = |lines: u64| tracing::warn!(lines, "dropped log lines because stderr was blocked");
    let queue =
        LogQueue::start(io::stderr(), report).map_err(|error| CliError::internal("cannot start logging", error))?;
    let queue = Arc::clone(QUEUE.get_or_init(|| queue));

    install(format, Arc::clone(&queue))?;
    let main_thread = std::thread::current().id();
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let backtrace = Backtrace::capture();
        let frames =
            if backtrace.status() == BacktraceStatus::Captured { backtrace.to_string() } else { String::new() };
        let name = thread.name().unwrap_or("<unnamed>");
        let _ = (&*queue).write_all(format!("thread '{name}' {panic}\n{frames}").as_bytes());

        // A panic on the main thread ends the process without `finish`.
        if thread.id() == main_thread {
            queue.wait_until_written(FLUSH_TIMEOUT);
        }
    }));

    Ok(())
}

/// Writes the lines that are still queued, and then `failure`. A node gives up after `FLUSH_TIMEOUT`.
pub(in crate::cli) fn finish(failure: Option<&CliError>) {
    let line = failure.map(|failure| format!("{failure}\n")).unwrap_or_default();
    match QUEUE.get() {
        Some(queue) => {
            queue.push_last(&line);
            queue.wait_until_written(FLUSH_TIMEOUT);
        }
        // stderr may be closed.
        None => _ = io::stderr().write_all(line.as_bytes()),
    }
}

fn install<W>(format: LogFormat, writer: W) -> Result<(), CliError>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let directives = std::env::var(FILTER_VARIABLE).ok().filter(|text| !text.trim().is_empty());
    let directives = directives.as_deref().map_or_else(|| DEFAULT_LEVEL.to_owned(), normalise_levels);
    let nats_client_filter = if QUIETER_LEVELS.contains(&directives.trim()) { &directives } else { NATS_CLIENT_FILTER };

    let filter = EnvFilter::try_new(format!("{CONNECT_ATTEMPTS_FILTER},{nats_client_filter},{directives}"));
    let filter = filter.map_err(|error| {
        let message = format!("invalid {FILTER_VARIABLE} ({error}): expected a filter such as info or nats_ring=debug");
        CliError::new(Code::Usage, message)
    })?;

    let colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(writer).with_ansi(colour);

    // By default, a failed write to stderr is reported on stderr, which fails again and ends the program.
    let subscriber = subscriber.log_internal_errors(false);
    let result = match format {
        LogFormat::Text => subscriber.try_init(),
        LogFormat::Json => subscriber.json().flatten_event(true).try_init(),
    };

    result.map_err(|error| CliError::internal("cannot start logging", error))
}

#[cfg(test)]
mod tests {
    use super::normalise_levels;

    #[test]
    fn common_level_aliases_are_accepted() {
        for (given, expected) in [
            ("warning", "warn"),
            ("Warning,nats_ring=VERBOSE", "warn,nats_ring=debug"),
            ("info,async_nats=off", "info,async_nats=off"),
            ("nats_ring::cli", "nats_ring::cli"),
        ] {
            assert_eq!(normalise_levels(given), expected);
        }
    }
}
