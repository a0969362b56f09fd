//! `bench`: measures the throughput and latency of a running ring through its client interfaces. It touches only its
//! own keys, which have a random prefix and expire.
//!
//! Start at `bench`. `workload` generates requests, `client` sends them, `runner` paces them and `measurements` records
//! the results.

mod client;
mod measurements;
mod runner;
mod workload;

use std::sync::Arc;
use std::time::Duration;

use clap::Args;

use crate::cache::MAX_VALUE_BYTES;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{BUILD_NOTICE, CommandResult, Output, Table, TableCell};
use crate::cli::common::setting_flags::described_flags;
use crate::cli::common::signals::Signals;
use crate::cli::serve::retain_freed_pages;
use crate::types::Consistency;
use client::{BenchClient, BenchClientKind};
use measurements::{BenchReport, Latencies};
use workload::Workload;

pub(super) const EXAMPLES: &str = "\
Stores its own keys (prefix bench:), then reads and writes them. They expire a few minutes after
the run.

Examples:
  nats-ring bench                                     # 64 concurrent requests, 10% writes
  nats-ring bench --by http --in-flight 16
  nats-ring bench --rate 5000 --duration 1m           # a fixed request rate
  nats-ring bench --writes 50 --consistency quorum --value-size 1000
  nats-ring bench --zipf 1.1 --keys 100000 --json | jq .reads.p99_ms";

/// Maximum number of keys. Every key is stored before measuring starts.
const KEYS_MAX: u64 = 10_000_000;

#[derive(Args)]
#[command(args(described_flags("http-token", "Bearer token for --by http")))]
pub(in crate::cli) struct BenchArgs {
    /// Client path to measure
    #[arg(long, value_name = "CLIENT", value_enum, default_value = "library")]
    by: BenchClientKind,
    /// How long to measure, such as 10s or 1m
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_positive_duration)]
    duration: Duration,
    /// Number of concurrent requests
    #[arg(long, value_name = "COUNT", default_value = "64", value_parser = clap::value_parser!(u32).range(1..=10_000))]
    in_flight: u32,
    /// Requests per second [default: as many as possible]
    ///
    /// Latency is measured from the time a request was scheduled, so it includes waiting for earlier requests.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
    /// Percentage of requests that are writes
    #[arg(long, value_name = "PERCENT", default_value = "10", value_parser = clap::value_parser!(u32).range(0..=100))]
    writes: u32,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value = "100", value_parser = clap::value_parser!(u32).range(2..=MAX_VALUE_BYTES as i64))]
    value_size: u32,
    /// Number of distinct keys
    #[arg(long, value_name = "COUNT", default_value = "10000", value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    keys: u64,
    /// Skew of key popularity (Zipf exponent): 0 is uniform, about 1 is typical for caches
    #[arg(long, value_name = "EXPONENT", default_value = "0", value_parser = workload::exponent, allow_negative_numbers = true)]
    zipf: f64,
    /// Consistency level: eventual, quorum or strong [default: the ring's setting]
    #[arg(long, value_name = "LEVEL")]
    consistency: Option<Consistency>,
    /// Node addresses for --by http, as comma-separated host:port [default: the advertised addresses]
    #[arg(long, value_name = "ADDRESSES", value_delimiter = ',', value_parser = parse_address)]
    http_at: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
}

impl BenchArgs {
    /// The bearer token. Only `--by http` reads the file, which the environment may name for the nodes' sake.
    fn token(&self) -> Result<Option<String>, CliError> {
        Ok(if self.by == BenchClientKind::Http { self.client.settings.text("http-token")? } else { None })
    }
}

fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    let duration = crate::types::parse_duration(text).map_err(|error| error.to_string())?;
    if duration.is_zero() { Err("expected a duration above zero, such as 10s".to_owned()) } else { Ok(duration) }
}

/// Parses an address as `dev` prints it or as `--http` accepts it.
fn parse_address(text: &str) -> Result<String, &'static str> {
    match text.trim_start_matches("http://").trim_end_matches('/') {
        other if other.contains('/') => Err("expected host:port; bench does not support HTTPS"),
        port if port.starts_with(':') => Ok(format!("127.0.0.1{port}")),
        address => Ok(address.to_owned()),
    }
}

pub(super) async fn bench(args: BenchArgs) -> CommandResult {
    if !args.http_at.is_empty() && args.by != BenchClientKind::Http {
        return Err(CliError::new(Code::Usage, "--http-at requires --by http").into());
    }

    let token = args.token()?;
    let mut output = args.client.output();
    retain_freed_pages();

    let mut signals = Signals::listen()?;
    let workload = Arc::new(Workload::new(args.keys, args.value_size as usize, args.writes, args.zipf));
    let client = BenchClient::open(args.by, &args.client, args.consistency, &args.http_at, token.as_deref()).await?;

    if let Some(notice) = BUILD_NOTICE {
        eprintln!("{notice}");
    }

    let pace = runner::BenchPace { in_flight: args.in_flight, rate: args.rate, duration: args.duration };
    let mut progress = |text: &str| if output.redraws() { output.progress(text) } else { Ok(()) };
    let benchmark = async {
        runner::fill(&client, &workload, args.duration, &mut progress).await?;
        runner::measure(client, Arc::clone(&workload), pace, &mut progress).await
    };

    let measurements = tokio::select! {
        measurements = benchmark => measurements?,
        _ = signals.next() => {
            return Err(CliError::new(Code::Interrupted, "interrupted; the benchmark's keys will expire").into());
        }
    };

    if let (0, Some(error)) = (measurements.succeeded(), measurements.errors.keys().next()) {
        return Err(CliError::new(Code::TryAgain, format!("all requests failed: {error}")).into());
    }

    let results = measurements.results();

    if output.json {
        return output.document(&results);
    }

    output.table(&table(&results))?;
    let achieved_rate = measurements.succeeded() as f64 / results.seconds;

    // Warn if the run fell more than 5% short of the requested rate.
    if let Some(rate) = args.rate.filter(|rate| achieved_rate < 0.95 * f64::from(*rate)) {
        output.line(&format!(
            "reached only {achieved_rate:.0} of {rate} requests per second: latencies include the time that requests \
             waited to be sent"
        ))?;
    }

    report_misses_and_errors(&mut output, &results)
}

fn table(results: &BenchReport) -> Table {
    let mut table = Table::titled(&["", "requests/s", "p50", "p90", "p99", "p99.9", "max"]);
    for (name, latencies) in [("reads", &results.reads), ("writes", &results.writes)] {
        let Some(Latencies { per_second, p50_ms, p90_ms, p99_ms, p999_ms, max_ms, .. }) = latencies else { continue };

        let times = [p50_ms, p90_ms, p99_ms, p999_ms, max_ms].map(|ms| TableCell::number(format!("{ms:.2} ms")));
        let leading_cells = [name.into(), TableCell::number(format!("{per_second:.0}"))];
        table.row(leading_cells.into_iter().chain(times).collect());
    }

    table
}

fn report_misses_and_errors(output: &mut Output, results: &BenchReport) -> CommandResult {
    if results.not_found > 0 {
        output.line(&format!(
            "{} reads missed, probably because keys were evicted: lower --keys or --value-size, or \
            raise --memory on the nodes",
            results.not_found
        ))?;
    }

    for (error, count) in &results.errors {
        output.line(&format!("{count} failed: {error}"))?;
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::FromArgMatches;

    use super::*;

    #[test]
    fn the_token_file_is_read_only_for_http() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "secret\n").unwrap();

        let token = |client| {
            let arguments = ["bench", "--by", client, "--http-token-file", file.path().to_str().unwrap()];
            let command = BenchArgs::augment_args(clap::Command::new("bench")).mut_args(|arg| arg.env(None));
            BenchArgs::from_arg_matches(&command.try_get_matches_from(arguments).unwrap()).unwrap().token().unwrap()
        };

        assert_eq!((token("http").as_deref(), token("library")), (Some("secret"), None));
    }
}
