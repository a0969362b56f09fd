//! Logging to stderr, filtered by `RUST_LOG` (default `info`). The NATS client's logs are reduced unless `RUST_LOG`
//! names it.

use std::io::{self, IsTerminal};

use tracing_subscriber::EnvFilter;

use super::exit::{CliError, Code};
use crate::config::LogFormat;

const VARIABLE: &str = "RUST_LOG";
const DEFAULT_LEVEL: &str = "info";
/// While disconnected, the NATS client logs every connection attempt, 20 times per second. `Connection` already logs
/// disconnects and reconnects. Naming this target in `RUST_LOG` overrides the filter.
const ATTEMPTS_FILTER: &str = "async_nats::connector=off";
/// The NATS client's other messages duplicate this crate's. `RUST_LOG` can override this too.
const CLIENT_FILTER: &str = "async_nats=warn";
/// Levels stricter than `CLIENT_FILTER`, which then apply to the NATS client too.
const QUIETER: [&str; 2] = ["off", "error"];

/// Translates level names common in other programs, such as `warning`. `EnvFilter` would treat them as targets and log
/// nothing.
fn normalise_levels(directives: &str) -> String {
    let known = |word: &str| {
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
    let one = |directive: &str| match directive.rsplit_once('=') {
        Some((part, level)) => format!("{part}={}", known(level)),
        None => known(directive),
    };
    directives.split(',').map(one).collect::<Vec<_>>().join(",")
}

/// Starts logging only if `RUST_LOG` is set. By default a client command prints only its output, or one error line.
///
/// # Errors
/// Returns a [`CliError`] if `RUST_LOG` is invalid.
pub(in crate::cli) fn start_if_enabled() -> Result<(), CliError> {
    if std::env::var_os(VARIABLE).is_some() { start(LogFormat::Text) } else { Ok(()) }
}

/// Starts logging. Call at most once per process.
///
/// # Errors
/// Returns a [`CliError`] if `RUST_LOG` is invalid.
pub(in crate::cli) fn start(format: LogFormat) -> Result<(), CliError> {
    let directives = std::env::var(VARIABLE).ok().filter(|text| !text.trim().is_empty());
    let directives = directives.as_deref().map_or_else(|| DEFAULT_LEVEL.to_owned(), normalise_levels);
    let client = if QUIETER.contains(&directives.trim()) { &directives } else { CLIENT_FILTER };
    let filter = EnvFilter::try_new(format!("{ATTEMPTS_FILTER},{client},{directives}")).map_err(|error| {
        CliError::new(
            Code::Usage,
            format!("invalid {VARIABLE} ({error}): expected a filter such as info or nats_ring=debug"),
        )
    })?;
    let colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let lines = tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).with_ansi(colour);
    // Otherwise a failed write would be reported on the same broken stream, ending the program.
    let lines = lines.log_internal_errors(false);
    let started = match format {
        LogFormat::Text => lines.try_init(),
        LogFormat::Json => lines.json().flatten_event(true).try_init(),
    };
    started.map_err(|error| CliError::internal("cannot start logging", error))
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
