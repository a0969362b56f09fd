//! Validates a sidecar's own settings, and rejects those of a cache node.

use std::num::NonZeroUsize;
use std::str::FromStr;
use std::time::Duration;

use hyper::header::HeaderName;

use crate::cli::common::exit::{CliError, Code};
use crate::config::{ResolvedSettings, SETTINGS, Setting, SettingGroup, SettingScope, parse};
use crate::consumer::{ConsumerError, StreamOptions, is_subject_pattern};
use crate::rpc::WRITE_TIMEOUT;
use crate::sidecar::{CallLimits, Passthrough, WorkerUrl};
use crate::state::{DEDUP_WINDOWS, JOB_GRACE_MAX, StateSettings};

/// Nodes can share it, because the names of the ring and the node are in those of the files.
const DEFAULT_DATA_DIR: &str = "nats-ring-data";
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Each call takes a connection, and so a local port.
const CALLS_MAX: usize = 10_000;
/// Headers that the sidecar sets itself, or that describe only the connection to the worker.
const UNPASSABLE_HEADERS: [&str; 9] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "keep-alive",
    "ring-status",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Settings that apply only to a worker that keeps its own state.
const PLAIN_SETTINGS: [&str; 4] = ["calls-per-key", "content-types", "hook-timeout", "message-timeout"];

pub(in crate::cli) struct SidecarConfig {
    pub(super) worker: WorkerUrl,
    pub(super) worker_timeout: Duration,
    pub(super) hook_timeout: Duration,
    pub(super) calls: CallLimits,
    pub(super) passthrough: Passthrough,
    pub(super) consume: Option<StreamOptions>,
    pub(super) state: Option<StateSettings>,
}

impl SidecarConfig {
    /// Gives a stateful sidecar its data directory, unless it has one or is temporary.
    pub(in crate::cli) fn add_defaults(settings: &mut ResolvedSettings) -> Result<(), CliError> {
        if settings.value("state", parse::boolean)? && !settings.value("temporary", parse::boolean)? {
            settings.set_default("data-dir", DEFAULT_DATA_DIR)?;
        }

        Ok(())
    }

    pub(in crate::cli) fn new(settings: &ResolvedSettings) -> Result<Self, CliError> {
        let Some(worker) = settings.optional("worker", |text| text.parse().map_err(str::to_owned))? else {
            return Err(CliError::new(Code::Usage, "a sidecar needs the address of its worker: add --worker URL"));
        };

        let calls = call_limits(settings)?;
        let keeps_state = settings.value("state", parse::boolean)?;

        let config = Self {
            worker,
            worker_timeout: settings.value("worker-timeout", timeout)?,
            hook_timeout: settings.value("hook-timeout", timeout)?,
            calls,
            passthrough: Passthrough {
                status: settings.value("pass-status", parse::boolean)?,
                headers: settings.optional("pass-headers", header_names)?.unwrap_or_default(),
                caller_headers: settings.optional("forward-headers", caller_header_names)?.unwrap_or_default(),
                content_types: settings.value("content-types", parse::boolean)?,
            },
            consume: settings.text("consume")?.map(|stream| stream_options(stream, settings)).transpose()?,
            state: keeps_state.then(|| state_settings(settings, calls)).transpose()?,
        };

        config.check(settings)?;
        Ok(config)
    }

    fn check(&self, settings: &ResolvedSettings) -> Result<(), CliError> {
        let given = |is_selected: fn(&Setting) -> bool| {
            SETTINGS.iter().find(|setting| is_selected(setting) && settings.origin(setting.name).is_some())
        };

        let message = if let Some(setting) = given(|setting| setting.scope == SettingScope::CacheNode) {
            format!("--{} applies only to cache nodes: remove it", setting.name)
        } else if let (None, Some(setting)) =
            (&self.state, given(|setting| setting.scope == SettingScope::ReplicatingNode))
        {
            let name = setting.name;
            format!("--{name} applies only to cache nodes and to sidecars with --state: add --state, or remove it")
        } else if let (None, Some(setting)) = (&self.state, given(|setting| setting.group == SettingGroup::State)) {
            format!("--{} requires --state", setting.name)
        } else if let (Some(_), Some(setting)) = (&self.state, given(|setting| PLAIN_SETTINGS.contains(&setting.name)))
        {
            format!("--{} cannot be used with --state: remove it", setting.name)
        } else if self.state.as_ref().is_some_and(|state| state.sync == Some(true) && state.is_temporary)
            && settings.origin("data-dir").is_none()
        {
            "--sync cannot be used with --temporary, which has no log to sync".to_owned()
        } else if !settings.stores.is_empty() {
            "[store] applies only to cache nodes: remove it from the settings file".to_owned()
        } else if let (None, Some(setting)) = (&self.consume, given(|setting| setting.group == SettingGroup::Stream)) {
            format!("--{} requires --consume", setting.name)
        } else if settings.origin("platform").is_none() {
            "a sidecar needs the name of its ring: add --platform NAME".to_owned()
        } else {
            return Ok(());
        };

        Err(CliError::new(Code::Usage, message))
    }
}

fn stream_options(stream: String, settings: &ResolvedSettings) -> Result<StreamOptions, CliError> {
    Ok(StreamOptions {
        key: settings.optional("message-key", stream_setting)?,
        filters: settings.optional("filter", subject_patterns)?.unwrap_or_default(),
        start: settings.optional("start-at", stream_setting)?,
        concurrency: settings.value("concurrency", count)?,
        max_attempts: settings.value("max-attempts", count)?,
        retry_delay: settings.value("retry-delay", any_duration)?,
        message_timeout: settings.value("message-timeout", any_duration)?,
        dead_letter: settings.text("dead-letter")?,
        lag_alert: settings.value("lag-alert", count)?,
        keeps_key_hash: settings.text("key-hash")?.is_some_and(|hash| !hash.trim().eq_ignore_ascii_case("nats")),
        ..StreamOptions::new(stream)
    })
}

fn stream_setting<T: FromStr<Err = ConsumerError>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error| match error {
        ConsumerError::Unsuitable { remedy, .. } => remedy,
        other => other.to_string(),
    })
}

fn state_settings(settings: &ResolvedSettings, calls: CallLimits) -> Result<StateSettings, CliError> {
    Ok(StateSettings {
        is_temporary: settings.value("temporary", parse::boolean)?,
        quota_bytes: settings.optional("state-quota", parse::state_quota)?,
        dedup_window: settings.value("dedup-window", dedup_window)?,
        job_grace: settings.value("job-grace", job_grace)?,
        publish: settings.optional("publish", subject_patterns)?.unwrap_or_default(),
        sync: settings.optional("sync", parse::boolean)?,
        // A backlog of timers and sends must leave the worker free for calls.
        background_concurrency: (calls.max_calls / 2).max(1),
        shared_concurrency: calls.max_calls * 3 / 4,
        ..StateSettings::default()
    })
}

fn dedup_window(text: &str) -> Result<Duration, String> {
    parse::duration(text, "expected a duration from 10s to 7d", DEDUP_WINDOWS)
}

fn job_grace(text: &str) -> Result<Duration, String> {
    parse::duration(text, "expected a duration from 0s to 1d", Duration::ZERO..=JOB_GRACE_MAX)
}

fn subject_patterns(text: &str) -> Result<Vec<String>, String> {
    let patterns = Vec::from_iter(text.split(',').map(|pattern| pattern.trim().to_owned()));

    match patterns.iter().all(|pattern| is_subject_pattern(pattern)) {
        true => Ok(patterns),
        false => Err("expected subjects, such as events.>,orders.*.paid".to_owned()),
    }
}

fn call_limits(settings: &ResolvedSettings) -> Result<CallLimits, CliError> {
    let max_calls = settings.value("max-calls", call_count)?;
    let quarter = NonZeroUsize::new(max_calls.get() / 4).unwrap_or(NonZeroUsize::MIN);
    let call_timeout = settings.optional("call-timeout", timeout)?;

    Ok(CallLimits {
        max_calls: max_calls.get(),
        calls_per_key: settings.optional("calls-per-key", call_count)?.unwrap_or(quarter),
        timeout: call_timeout.unwrap_or(DEFAULT_CALL_TIMEOUT),
        http_timeout: call_timeout.unwrap_or(WRITE_TIMEOUT),
    })
}

fn call_count(text: &str) -> Result<NonZeroUsize, String> {
    let count = text.parse::<NonZeroUsize>().ok().filter(|count| count.get() <= CALLS_MAX);

    count.ok_or_else(|| format!("expected a number from 1 to {CALLS_MAX}"))
}

fn header_names(text: &str) -> Result<Vec<String>, String> {
    let check = |name: &str| match HeaderName::from_str(name) {
        Err(_) => Err("expected header names, such as ETag,Location".to_owned()),
        Ok(parsed) if UNPASSABLE_HEADERS.contains(&parsed.as_str()) => Err(format!("the sidecar sets {name} itself")),
        Ok(_) => Ok(name.to_owned()),
    };

    text.split(',').map(str::trim).map(check).collect()
}

fn caller_header_names(text: &str) -> Result<Vec<String>, String> {
    let names = header_names(text)?;
    let is_reserved = |name: &&String| {
        let name = name.to_ascii_lowercase();
        name.starts_with("ring-") || ["accept-encoding", "expect", "host", "traceparent"].contains(&name.as_str())
    };

    match names.iter().find(is_reserved) {
        Some(name) => Err(format!("the sidecar sets {name} itself")),
        None => Ok(names),
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    parse::duration(text, "expected a duration from 1s to 1h", Duration::from_secs(1)..=Duration::from_secs(3600))
}

fn any_duration(text: &str) -> Result<Duration, String> {
    parse::duration(text, "expected a duration such as 100ms or 30s", ..)
}

fn count<T: FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| "expected a whole number".to_owned())
}
