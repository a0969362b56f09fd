//! `lock`: runs a command while holding a lock.
//!
//! This process holds the lock. `watchdog` runs the command, and stops it with all its `descendants`.

mod descendants;
mod interrupts;
#[cfg_attr(not(target_os = "linux"), path = "process_table_portable.rs")]
mod process_table;
pub(in crate::cli) mod watchdog;

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use rustix::process::Signal;

use super::input::parse_ttl;
use crate::cache::{CacheClient, Limits, LockError, LockGuard, LockOptions, acquire_lock};
use crate::cli::common::client::{ClientArgs, call_failure};
use crate::cli::common::denial::reporting_denials;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Stop, one_line, print_warning};
use crate::cli::common::signals::{Signals, ignores_interrupt};
use crate::cli::common::{logging, runtime};
use crate::types::{Time, Version};
use interrupts::InterruptOrigins;
use watchdog::{Watchdog, WatchdogOrder};

pub(in crate::cli) const EXAMPLES: &str = "\
Waits for the lock, runs the command, and exits with the command's exit code. LOCK_TOKEN has the
fencing token, which sorts as text.

If the lock cannot be renewed, the command gets SIGTERM, and SIGKILL before the lock can expire.
The exit code is 14 if the lock was lost, 13 if another holder still has it, and 12 if the ring
cannot serve it. The lock is held until the processes that the command leaves running have ended.

Examples:
  nats-ring lock lock:report -- ./report.sh
  nats-ring lock lock:backup --wait 0 -- ./backup.sh   # skip this run if another one has the lock
  nats-ring lock lock:deploy --ttl 1m --wait 10m -- make deploy";

/// It lacks the prefix of the settings, so that it does not look like a misspelt one to a command that runs `nats-ring`.
const TOKEN_VARIABLE: &str = "LOCK_TOKEN";

#[derive(Args)]
pub(in crate::cli) struct LockArgs {
    /// The key of the lock's entry
    name: String,
    /// How long others wait if this process dies; at least 1s, and 10s to cover a failover
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_ttl)]
    ttl: Duration,
    /// How long to wait for the lock; 0 tries once [default: no limit, but one TTL for a failing ring]
    #[arg(long, value_name = "DURATION", value_parser = parse_wait)]
    wait: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
    /// The command to run, and its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    let is_zero = crate::types::parse_duration(text).is_ok_and(|wait| wait.is_zero());
    if is_zero {
        return Ok(Duration::ZERO);
    }

    parse_ttl(text).map_err(|reason| reason.replace("above 0", "of 0 or more"))
}

/// Returns the command's exit code.
pub(in crate::cli) fn run(args: LockArgs) -> Result<ExitCode, CliError> {
    logging::start_if_enabled()?;

    let was_interrupted = Arc::new(AtomicBool::new(false));
    let result = match runtime::block_on(Box::pin(lock_and_run(&args, was_interrupted.clone()))) {
        Ok(code) => Ok(code),
        Err(Stop::Failed(failure)) => Err(failure),
        Err(Stop::PipeClosed) => Ok(0),
    };

    // After Ctrl-C, a shell continues its script unless the signal has ended this process. The first process of a
    // container cannot be ended in that way.
    let code = result.as_ref().map_or_else(|failure| failure.code as u8, |code| *code);
    if was_interrupted.load(Ordering::SeqCst) && code == Code::Interrupted as u8 && std::process::id() != 1 {
        logging::finish(result.as_ref().err());
        let _ = signal_hook::low_level::emulate_default_handler(Signal::INT.as_raw());
    }

    result.map(ExitCode::from)
}

async fn lock_and_run(args: &LockArgs, was_interrupted: Arc<AtomicBool>) -> CommandResult<u8> {
    let name = one_line(&args.name);
    let origins = (!ignores_interrupt()).then(|| record_interrupts(was_interrupted)).transpose();
    let origins = origins.map_err(|error| CliError::internal("cannot install signal handlers", error))?;
    let mut signals = Signals::listen_for_command()?;

    let guard = tokio::select! {
        guard = reporting_denials(acquire(args)) => guard?,
        _ = signals.next_undebounced() => {
            let message = format!("stopped waiting for lock '{name}'; the command was not run");
            return Err(CliError::new(Code::Interrupted, message).into());
        }
    };

    let code = run_command(&args.command, &guard, &mut signals, origins).await;
    let released = guard.release().await;
    let code = code?;

    match released {
        Ok(()) => {}
        Err(LockError::Call(error)) => {
            print_warning(&format!("lock '{name}' may remain until its TTL has passed: {error}"))
        }
        Err(loss) => {
            let message = format!(
                "lost lock '{name}' while the command ran, because {loss}; it ended with code {code}: check its \
                 work before you run it again"
            );

            return Err(CliError::new(Code::Unknown, message).into());
        }
    }

    Ok(code)
}

/// The handler itself sets the flag, because the runtime can report the command's exit before the signal.
fn record_interrupts(was_interrupted: Arc<AtomicBool>) -> io::Result<InterruptOrigins> {
    signal_hook::flag::register(Signal::INT.as_raw(), was_interrupted)?;
    InterruptOrigins::record()
}

async fn acquire(args: &LockArgs) -> CommandResult<LockGuard> {
    let timeout = args.client.timeout();

    // A caller who hardly waits for the lock does not want to wait for an election either.
    let mut client = args.client.clone();
    if args.wait.is_some_and(|wait| wait <= timeout) {
        client.timeout = Some(timeout);
    }

    let ring = client.ring_client().await?;
    let cache = CacheClient::new(Arc::new(ring), Limits::default()).with_timeouts(timeout, timeout);

    let key = Bytes::from(args.name.clone());
    let name = one_line(&args.name);

    let mut options = LockOptions::default().ttl(args.ttl);
    if let Some(wait) = args.wait {
        options = options.wait(wait);
    }

    let explain_wait = |error: &LockError| {
        // A scheduler such as cron would report an ordinary wait as a problem.
        if *error != LockError::Held || io::stderr().is_terminal() {
            print_warning(&format!("waiting for lock '{name}': {error}"));
        }
    };

    let result = acquire_lock(&cache, key, options, explain_wait).await;
    result.map_err(|error| not_acquired(&name, error).into())
}

/// Only another holder gives `Code::TryAgain`, so that a job can skip its run without hiding an outage.
fn not_acquired(name: &str, error: LockError) -> CliError {
    let cause = match error {
        LockError::Held => CliError::new(Code::TryAgain, "it has another holder: try again, or raise --wait"),
        LockError::NotALock => CliError::new(Code::Usage, format!("{error}: choose another name")),
        LockError::Call(error) => match call_failure(error) {
            failure if failure.code == Code::Usage => {
                let advice = "check the name, and use a ring without workers";
                CliError::new(Code::Usage, format!("{}; {advice}", failure.message))
            }
            failure => CliError::new(Code::NoRing, failure.message),
        },
        error => CliError::new(Code::NoRing, format!("{error}: try again, or raise --ttl")),
    };

    let message = format!("the command was not run, because lock '{name}' was not acquired: {}", cause.message);
    CliError::new(cause.code, message)
}

/// Returns the command's exit code once it has exited, or has been stopped because the lock is lost.
async fn run_command(
    command: &[OsString],
    guard: &LockGuard,
    signals: &mut Signals,
    mut origins: Option<InterruptOrigins>,
) -> Result<u8, CliError> {
    let token = sortable(guard.token());
    let watchdog = Watchdog::start(command, [TOKEN_VARIABLE, &token]);
    let mut watchdog = watchdog.map_err(|error| CliError::internal("cannot start a helper process", error))?;

    let mut deadline = Time::ZERO;
    let status = loop {
        tokio::select! {
            biased;
            _ = guard.lost() => {
                watchdog.stop();
                break watchdog.wait().await;
            }
            stop_by = guard.stop_time_after(deadline) => {
                deadline = stop_by;
                watchdog.send(WatchdogOrder::Deadline { nanos: deadline.as_nanos() }).await;
            }
            name = signals.next_undebounced() => watchdog.send(order_for_signal(name, origins.as_mut())).await,
            status = watchdog.wait() => break status,
        }
    };

    let status = status.map_err(|error| CliError::internal("cannot wait for the command", error))?;
    if let Some(code) = status.code().and_then(|code| u8::try_from(code).ok()) {
        return Ok(code);
    }

    descendants::kill_all(None, |_, _| {}).await?;

    let message = format!("the command was killed with its watchdog ({status}): check its work");
    Err(CliError::new(Code::Unknown, message))
}

fn order_for_signal(name: &str, origins: Option<&mut InterruptOrigins>) -> WatchdogOrder {
    let signal = match name {
        "INT" => Signal::INT,
        "HUP" => Signal::HUP,
        _ => Signal::TERM,
    };

    let is_from_terminal = signal == Signal::INT && origins.is_some_and(InterruptOrigins::is_ctrl_c);
    WatchdogOrder::Signal { number: signal.as_raw(), is_from_terminal }
}

/// Pads both numbers, because `4.17` is newer than `4.9`, but lower both as text and as a fraction. The letter
/// stops SQL and awk from taking the token for a number, and rounding successive tokens to the same one.
fn sortable(token: Version) -> String {
    format!("v{:020}.{:020}", token.epoch.get(), token.sequence)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_sort_as_text_in_the_order_of_their_versions() {
        let tokens = ["4.9", "4.17", "10.1"].map(|version| sortable(version.parse().unwrap()));

        assert!(tokens.is_sorted());
        assert_eq!(tokens[1], "v00000000000000000004.00000000000000000017");
    }

    #[test]
    fn a_wait_may_be_zero_or_a_number_of_seconds() {
        let waits = ["0", "0s", "90", "2m"].map(|text| parse_wait(text).unwrap().as_secs());
        assert_eq!(waits, [0, 0, 90, 120]);
    }
}
