//! Logging to stderr, filtered by `RUST_LOG` (default `info`). The NATS client's logs are reduced unless `RUST_LOG`
//! names `async_nats`.

use std::io::{self, IsTerminal};

use tracing_subscriber::EnvFilter;

use super::exit::{CliError, Code};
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
    if std::env::var_os(FILTER_VARIABLE).is_some() { start(LogFormat::Text) } else { Ok(()) }
}

/// Starts logging. Call at most once per process.
///
/// # Errors
/// Returns a [`CliError`] if `RUST_LOG` is invalid.
pub(in crate::cli) fn start(format: LogFormat) -> Result<(), CliError> {
    let directives = std::env::var(FILTER_VARIABLE).ok().filter(|text| !text.trim().is_empty());
    let directives = directives.as_deref().map_or_else(|| DEFAULT_LEVEL.to_owned(), normalise_levels);
    let nats_client_filter = if QUIETER_LEVELS.contains(&directives.trim()) { &directives } else { NATS_CLIENT_FILTER };
    let filter = EnvFilter::try_new(format!("{CONNECT_ATTEMPTS_FILTER},{nats_client_filter},{directives}")).map_err(
        |error| {
            CliError::new(
                Code::Usage,
                format!("invalid {FILTER_VARIABLE} ({error}): expected a filter such as info or nats_ring=debug"),
            )
        },
    )?;
    let colour = io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr).with_ansi(colour);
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
