//! Parsers for individual settings. Each returns the value, or a description of the accepted values.

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::{RangeBounds, RangeInclusive};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;

use super::error::ConfigError;
use super::table::find_setting;
use crate::host::redact::{self, HIDDEN};
use crate::types::{Consistency, Factor, KeyHash, NAME_MAX_BYTES, OnLoss, PartitionCount};

const LEASE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(60);
const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
const WEIGHT: RangeInclusive<u32> = 1..=1000;
const MEMORY_MIN: ByteSize = ByteSize::mib(16);
const COPY_PARALLEL: RangeInclusive<usize> = 1..=64;
const COPY_RATE_MIN: ByteSize = ByteSize::kb(100);
const SNAPSHOT_INTERVAL: std::ops::RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(3600);
const NEAR_CACHE_MIN: ByteSize = ByteSize::mib(1);
const MAX_STALENESS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(60);
/// Upper bound of a store's TTL and stale periods, and of the journal's retention.
const LONG_DURATION_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);
const DRAIN_DELAY_MAX: Duration = Duration::from_secs(300);
const RETURN_DELAY_MAX: Duration = Duration::from_secs(3600);
const KV_REPLICAS: [usize; 3] = [1, 3, 5];
const ZONE_MAX_BYTES: usize = 64;
const INBOX_PREFIX_MAX_BYTES: usize = 128;

/// Maximum number of characters of a rejected value that an error quotes.
const QUOTED_MAX_CHARS: usize = 80;

/// The error describes the accepted values.
pub(crate) type Parsed<T> = Result<T, String>;

/// Parses a setting, or its default in the table if it is unset.
pub(super) fn setting<T>(
    field: &'static str,
    text: Option<String>,
    parse: impl FnOnce(&str) -> Parsed<T>,
) -> Result<T, ConfigError> {
    let default = find_setting(field).and_then(|setting| setting.default);

    checked(field, text.as_deref().or(default).unwrap_or_default(), parse)
}

/// Parses a setting that may be unset.
pub(super) fn optional<T>(
    field: &'static str,
    text: Option<String>,
    parse: impl FnOnce(&str) -> Parsed<T>,
) -> Result<Option<T>, ConfigError> {
    text.map(|text| checked(field, &text, parse)).transpose()
}

/// Parses trimmed text, converting a failure into `ConfigError::Invalid`.
pub(crate) fn checked<T>(
    field: &'static str,
    text: &str,
    parse: impl FnOnce(&str) -> Parsed<T>,
) -> Result<T, ConfigError> {
    parse(text.trim()).map_err(|limit| {
        let given = match field {
            // In a malformed list of URLs, any part may belong to a password.
            "nats" => HIDDEN.to_owned(),
            "otlp" => quoted(&redact::url(text.trim())),
            _ => quoted(text),
        };

        ConfigError::Invalid { field, given, limit }
    })
}

/// Redacts, truncates and escapes a value for a one-line error message.
pub(crate) fn quoted(text: &str) -> String {
    redact::value(text).chars().take(QUOTED_MAX_CHARS).flat_map(char::escape_debug).collect()
}

/// A name that becomes one subject token.
pub(crate) fn name<T: FromStr>(text: &str) -> Parsed<T> {
    text.parse().map_err(|_| {
        format!("expected 1 to {NAME_MAX_BYTES} of the characters a-z A-Z 0-9 - _ (the name is used in NATS subjects)")
    })
}

pub(super) fn servers(text: &str) -> Parsed<Vec<String>> {
    let servers: Vec<String> = text.split(',').map(str::trim).filter(|s| !s.is_empty()).map(str::to_owned).collect();
    if servers.is_empty() {
        return Err("expected one or more nats://host:port URLs, separated by commas".to_owned());
    }

    // Such a character ends the URL or its host early, so part of the password would be looked up and logged as a host.
    let is_cut = |url: &String| {
        let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        let location = rest.split('?').next().unwrap_or_default();
        rest.rsplit_once('@').map_or(!redact::is_location(location), |(login, _)| login.contains(['/', '?', '#']))
    };

    // After a comma in a token, its first part looks like a host without a port, and the rest has no scheme.
    let first_login = servers.iter().position(|url| url.contains('@')).filter(|at| !servers[*at].contains("://"));
    let last_scheme = servers[..first_login.unwrap_or(0)].iter().rev().find_map(|url| url.split_once("://"));
    let is_cut_at_comma = last_scheme.is_some_and(|(_, rest)| !rest.contains(':'));

    if is_cut_at_comma || (text.contains('@') && servers.iter().any(is_cut)) {
        return Err("expected nats://user:password@host:port; in a password or token, write ',' as %2C, '/' as %2F, \
                    '?' as %3F and '#' as %23"
            .to_owned());
    }

    Ok(servers)
}

/// Parses the path of a file with a key, certificate or credentials. Rejects the file's contents in place of its path,
/// because the error from opening that path would print them.
pub(super) fn key_file(field: &'static str, text: &str) -> Result<PathBuf, ConfigError> {
    if redact::is_key_material(text) || text.trim().contains('\n') {
        let limit = "expected the path of a file, not its contents".to_owned();
        return Err(ConfigError::Invalid { field, given: HIDDEN.to_owned(), limit });
    }

    Ok(path(text))
}

/// Parses a path, expanding a leading `~`, because settings files and variables do not pass through a shell.
pub(super) fn path(text: &str) -> PathBuf {
    let below_home = text.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match (below_home, std::env::home_dir()) {
        (Some(rest), Some(home)) => home.join(rest.trim_start_matches('/')),
        _ => PathBuf::from(text),
    }
}

pub(crate) fn boolean(text: &str) -> Parsed<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "yes" | "y" | "on" | "1" => Ok(true),
        "false" | "f" | "no" | "n" | "off" | "0" => Ok(false),
        _ => Err("expected true or false (or yes/no, on/off, 1/0)".to_owned()),
    }
}

/// One or more subject tokens, none of them a wildcard.
pub(super) fn inbox_prefix(text: &str) -> Parsed<String> {
    let token =
        |token: &str| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic() && !b"*>".contains(&byte));
    if text.len() <= INBOX_PREFIX_MAX_BYTES && text.split('.').all(token) {
        return Ok(text.to_owned());
    }

    Err("expected subject tokens such as _INBOX or _INBOX.ring, without wildcards".to_owned())
}

/// A bare port such as `:8081` means loopback, so that remote access must be enabled explicitly.
pub(crate) fn http_address(text: &str) -> Parsed<SocketAddr> {
    let loopback = |port: &str| port.parse().ok().map(|port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let loopback_port = text.strip_prefix(':').or_else(|| text.strip_prefix("localhost:"));
    let address = loopback_port.map_or_else(|| text.parse().ok(), loopback);

    address.ok_or_else(|| {
        "expected :PORT (loopback) or ADDRESS:PORT such as 0.0.0.0:8080, port 0 (any free one) to 65535".to_owned()
    })
}

pub(crate) fn partitions(text: &str) -> Parsed<PartitionCount> {
    let count = text.parse().ok().and_then(PartitionCount::new);
    count.ok_or_else(|| format!("expected a number from 1 to {}", PartitionCount::MAX))
}

pub(super) fn key_hash(text: &str) -> Parsed<KeyHash> {
    text.parse().map_err(|_| format!("expected {}", KeyHash::ALL.map(|hash| hash.to_string()).join(" or ")))
}

pub(super) fn zone(text: &str) -> Parsed<String> {
    let is_valid = (1..=ZONE_MAX_BYTES).contains(&text.len());
    if is_valid && text.bytes().all(|byte| (b' '..=b'~').contains(&byte)) {
        return Ok(text.to_owned());
    }

    Err(format!("expected 1 to {ZONE_MAX_BYTES} printable ASCII characters"))
}

pub(super) fn weight(text: &str) -> Parsed<u32> {
    let expected = || format!("expected a number from {} to {}", WEIGHT.start(), WEIGHT.end());
    text.parse().ok().filter(|weight| WEIGHT.contains(weight)).ok_or_else(expected)
}

pub(super) fn lease(text: &str) -> Parsed<Duration> {
    let expected = format!("expected {:?} to {:?}, such as 3s or 1500ms", LEASE.start(), LEASE.end());
    duration(text, expected, LEASE)
}

pub(super) fn wait(text: &str) -> Parsed<Duration> {
    duration(text, "expected 0s to 24h, such as 30s or 500ms", ..=WAIT_MAX)
}

pub(crate) fn duration(text: &str, expected: impl Display, range: impl RangeBounds<Duration>) -> Parsed<Duration> {
    match crate::types::parse_duration(text) {
        Err(_) if text.parse::<f64>().is_ok_and(f64::is_finite) => Err(format!("the unit is missing; {expected}")),
        parsed => parsed.ok().filter(|duration| range.contains(duration)).ok_or_else(|| expected.to_string()),
    }
}

pub(crate) fn memory(text: &str) -> Parsed<u64> {
    // `ByteSize` parses a size that overflows as `u64::MAX`, so that value is rejected.
    let size = text.parse::<ByteSize>().ok().filter(|size| *size >= MEMORY_MIN && size.as_u64() < u64::MAX);
    size.map(|size| size.as_u64()).ok_or_else(|| "expected at least 16MiB, such as 1GiB or 512MB".to_owned())
}

pub(crate) fn state_quota(text: &str) -> Parsed<u64> {
    let size = text.parse::<ByteSize>().ok().filter(|size| *size >= ByteSize::kib(4) && size.as_u64() < u64::MAX);
    size.map(|size| size.as_u64()).ok_or_else(|| "expected at least 4KiB, such as 16MiB".to_owned())
}

pub(super) fn replicas(text: &str) -> Parsed<Factor> {
    text.parse().map_err(|_| format!("expected a number from 1 to {}, including the owner's replica", Factor::MAX))
}

pub(super) fn consistency(text: &str) -> Parsed<Consistency> {
    text.parse().map_err(|_| "expected eventual, quorum or strong".to_owned())
}

pub(super) fn on_loss(text: &str) -> Parsed<OnLoss> {
    text.parse().map_err(|_| "expected accept or wait".to_owned())
}

pub(super) fn copy_parallel(text: &str) -> Parsed<usize> {
    let expected = || format!("expected a number from {} to {}", COPY_PARALLEL.start(), COPY_PARALLEL.end());
    text.parse().ok().filter(|count| COPY_PARALLEL.contains(count)).ok_or_else(expected)
}

pub(super) fn copy_rate(text: &str) -> Parsed<u64> {
    // `u64::MAX` means that the size overflowed.
    let rate = text.parse::<ByteSize>().ok().filter(|rate| *rate >= COPY_RATE_MIN && rate.as_u64() < u64::MAX);
    rate.map(|rate| rate.as_u64()).ok_or_else(|| "expected bytes per second, at least 100KB, such as 100MB".to_owned())
}

pub(super) fn return_delay(text: &str) -> Parsed<Duration> {
    duration(text, "expected 0s (off) to 1h, such as 30s or 2m", ..=RETURN_DELAY_MAX)
}

pub(super) fn snapshot_interval(text: &str) -> Parsed<Duration> {
    duration(text, "expected 10s to 1h, such as 60s", SNAPSHOT_INTERVAL)
}

pub(super) fn drain_delay(text: &str) -> Parsed<Duration> {
    duration(text, "expected 0s to 5m, such as 5s", ..=DRAIN_DELAY_MAX)
}

pub(super) fn degraded_above(text: &str) -> Parsed<Option<u8>> {
    match text.trim().trim_end_matches('%').trim_end().parse() {
        Ok(percent @ 1..=100) => Ok(Some(percent)),
        _ if text.trim() == "never" => Ok(None),
        _ => Err("expected 1% to 100%, such as 90%, or never".to_owned()),
    }
}

/// Parses a collector's URL, with or without the `/v1/traces` path.
pub(super) fn otlp(text: &str) -> Parsed<String> {
    const TRACES: &str = "/v1/traces";

    if !cfg!(feature = "otlp-exporter") {
        return Err("this binary was built without the otlp feature; remove the setting".to_owned());
    }

    let base = text.trim().trim_end_matches('/').trim_end_matches(TRACES);
    let is_usable =
        |url: hyper::Uri| matches!(url.scheme_str(), Some("http" | "https")) && !base.contains(['@', '?', '#']);
    match base.parse().is_ok_and(is_usable) {
        true => Ok(format!("{base}{TRACES}")),
        false => Err("expected a collector's HTTP URL, such as http://localhost:4318; put credentials in \
             OTEL_EXPORTER_OTLP_HEADERS"
            .to_owned()),
    }
}

pub(super) fn journal(text: &str) -> Parsed<Duration> {
    duration(text, "expected 1m to 3650d, such as 7d", Duration::from_secs(60)..=LONG_DURATION_MAX)
}

pub(crate) fn near_cache(text: &str) -> Parsed<u64> {
    // `u64::MAX` means that the size overflowed.
    let is_valid = |size: &ByteSize| *size == ByteSize::b(0) || *size >= NEAR_CACHE_MIN && size.as_u64() < u64::MAX;
    let size = text.parse::<ByteSize>().ok().filter(is_valid);
    size.map(|size| size.as_u64()).ok_or_else(|| "expected at least 1MiB, such as 64MiB, or 0 to disable".to_owned())
}

pub(super) fn max_staleness(text: &str) -> Parsed<Duration> {
    duration(text, "expected 100ms to 1m, such as 1s", MAX_STALENESS)
}

/// Parses the TTL of entries loaded from a backing store.
pub(super) fn store_ttl(text: &str) -> Parsed<Duration> {
    duration(text, "expected 1s to 3650d, such as 10m", Duration::from_secs(1)..=LONG_DURATION_MAX)
}

/// Parses a store's `stale-while-revalidate`, `stale-if-error` or `missing-for`.
pub(super) fn store_span(text: &str) -> Parsed<Duration> {
    duration(text, "expected 0s to 3650d, such as 30s", ..=LONG_DURATION_MAX)
}

pub(super) fn write_delay(text: &str) -> Parsed<Duration> {
    duration(text, "expected 0s to 1m, such as 200ms", ..=Duration::from_secs(60))
}

pub(super) fn store_timeout(text: &str) -> Parsed<Duration> {
    duration(text, "expected 10ms to 1m, such as 3s", Duration::from_millis(10)..=Duration::from_secs(60))
}

pub(super) fn store_connections(text: &str) -> Parsed<usize> {
    let count = text.parse().ok().filter(|count| (1..=100).contains(count));
    count.ok_or_else(|| "expected a number from 1 to 100".to_owned())
}

pub(super) fn directory(text: &str) -> Parsed<PathBuf> {
    if text.is_empty() { Err("expected the path of a directory".to_owned()) } else { Ok(path(text)) }
}

pub(crate) fn file(text: &str) -> Parsed<PathBuf> {
    if text.is_empty() { Err("expected the path of a file".to_owned()) } else { Ok(path(text)) }
}

pub(super) fn kv_replicas(text: &str) -> Parsed<usize> {
    let count = text.parse().ok().filter(|count| KV_REPLICAS.contains(count));
    count.ok_or_else(|| "expected 1, 3 or 5, and at most the number of JetStream servers".to_owned())
}
