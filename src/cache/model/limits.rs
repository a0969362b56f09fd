//! Limits on keys, values and TTLs. Errors name the field, the given value and the limit.

use std::time::Duration;

use crate::service::ServiceError;
use crate::types::ErrorCode;

/// Longest accepted key, in bytes.
pub(crate) const MAX_KEY_BYTES: usize = 1024;
/// Longest accepted value in bytes, if the NATS server's `max_payload` allows it.
pub const MAX_VALUE_BYTES: usize = 768 * 1024;
/// Maximum number of commands in a JSON batch.
#[cfg(feature = "http")]
pub(crate) const MAX_BATCH: usize = 10_000;
/// Longest accepted time to live, in seconds: ten years.
pub(crate) const MAX_TTL_SECONDS: u64 = 10 * 365 * 24 * 3600;
/// The forms of a TTL, worded to follow "expected".
pub(in crate::cache) const EXPECTED_TTL: &str = "a number of seconds or a duration such as 90s, 5m or 1h30m";

/// Default duration of a load permit, which is one caller's exclusive right to load a missing key.
pub(crate) const DEFAULT_PERMIT_TTL: Duration = Duration::from_secs(10);

/// Maximum duration of a load permit.
pub(crate) const MAX_PERMIT: Duration = Duration::from_secs(300);

/// Space reserved in a message for the key, envelope, headers and response fields.
const MESSAGE_OVERHEAD_BYTES: usize = MAX_KEY_BYTES + 4096;

/// Error code for an invalid request.
pub(in crate::cache) const BAD_REQUEST: &str = ErrorCode::BadRequest.as_str();
/// Error code for a request over a size limit.
const TOO_LARGE: &str = ErrorCode::TooLarge.as_str();
/// Error code for a request that reached a node without the partition.
pub(in crate::cache) const UNAVAILABLE: &str = ErrorCode::Unavailable.as_str();
/// Error code for a request whose entry another caller is loading.
pub(in crate::cache) const LOADING: &str = ErrorCode::Loading.as_str();

pub(in crate::cache) fn bad_request(message: impl Into<String>) -> ServiceError {
    ServiceError::new(BAD_REQUEST, message)
}

pub(in crate::cache) fn too_large(message: impl Into<String>) -> ServiceError {
    ServiceError::new(TOO_LARGE, message)
}

/// The size limits that depend on the NATS server. The default suits the server's default `max_payload` of 1 MiB.
///
/// # Examples
/// ```
/// use nats_ring::cache::Limits;
///
/// // For a NATS server that is configured with `max_payload: 64KB`.
/// let limits = Limits::within_payload(64 * 1024);
/// assert!(limits.max_value_bytes < 64 * 1024);
/// assert!(limits.check_value(b"small").is_ok());
/// assert_eq!(limits.check_value(&[0; 64 * 1024]).unwrap_err().code, "too_large");
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Longest accepted value, in bytes.
    pub max_value_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { max_value_bytes: MAX_VALUE_BYTES }
    }
}

impl Limits {
    /// The limits for a NATS server with this `max_payload`. A value must fit in one message together with its
    /// overhead.
    pub fn within_payload(max_payload_bytes: usize) -> Self {
        Self { max_value_bytes: MAX_VALUE_BYTES.min(max_payload_bytes.saturating_sub(MESSAGE_OVERHEAD_BYTES)) }
    }

    /// Checks the size of a value.
    ///
    /// # Errors
    /// `too_large` over the limit.
    pub fn check_value(&self, value: &[u8]) -> Result<(), ServiceError> {
        if value.len() <= self.max_value_bytes {
            return Ok(());
        }

        let size = value.len();
        let limit = self.max_value_bytes;
        Err(too_large(format!("field \"value\": {size} bytes is over the limit of {limit} bytes")))
    }

    /// Checks the size of a JSON response, in which escaping or base64 can inflate a non-JSON value.
    pub(in crate::cache) fn check_response(&self, response: &[u8]) -> Result<(), ServiceError> {
        let size = response.len();
        let limit = self.max_value_bytes + MESSAGE_OVERHEAD_BYTES;
        if size <= limit {
            return Ok(());
        }

        Err(too_large(format!(
            "the value is {size} bytes as JSON, over the limit of {limit} bytes for a NATS response; read it over \
             HTTP from /v1/keys/"
        )))
    }
}

/// Checks that a key has 1 to [`MAX_KEY_BYTES`] bytes.
///
/// # Errors
/// `bad_request` if it is empty, `too_large` if it is too long.
pub(crate) fn check_key(key: &[u8]) -> Result<(), ServiceError> {
    match key.len() {
        0 => Err(bad_request(format!("field \"key\" is empty; 1 to {MAX_KEY_BYTES} bytes are allowed"))),
        1..=MAX_KEY_BYTES => Ok(()),
        size => Err(too_large(format!("field \"key\": {size} bytes is over the limit of {MAX_KEY_BYTES} bytes"))),
    }
}

/// Converts a TTL in seconds that was given in the field, header or parameter (`kind`) called `name`. Zero means no TTL.
///
/// # Errors
/// `bad_request` if it is negative, NaN or longer than [`MAX_TTL_SECONDS`].
pub(crate) fn named_ttl_from_seconds(kind: &str, name: &str, seconds: f64) -> Result<Option<Duration>, ServiceError> {
    // Also false for NaN.
    if !(0.0..=MAX_TTL_SECONDS as f64).contains(&seconds) {
        return Err(ttl_out_of_range(kind, name, seconds));
    }

    // Round up, so that a tiny TTL does not turn into no TTL.
    let ttl = Duration::from_millis((seconds * 1000.0).ceil() as u64);
    Ok((!ttl.is_zero()).then_some(ttl))
}

/// Parses a TTL in a header or parameter (`kind`). Zero is rejected, because a caller that has computed it expects the
/// entry to be gone at once.
pub(crate) fn named_ttl_from_text(kind: &str, name: &str, text: &str) -> Result<Duration, ServiceError> {
    let ttl = named_duration_from_text(kind, name, text)?;

    ttl.ok_or_else(|| bad_request(format!("{kind} \"{name}\": the TTL must be above 0; omit it for the default TTL")))
}

/// Parses a number of seconds, or a duration with units, in a header or parameter (`kind`). Zero gives `None`.
pub(crate) fn named_duration_from_text(kind: &str, name: &str, text: &str) -> Result<Option<Duration>, ServiceError> {
    let text = text.trim();
    let Some(seconds) = text.parse().ok().or_else(|| duration_seconds(text)) else {
        return Err(bad_request(format!("{kind} \"{name}\": expected {EXPECTED_TTL}, got '{}'", text.escape_debug())));
    };

    named_ttl_from_seconds(kind, name, seconds)
}

/// Converts a duration with units, such as `5m` or `1h30m`, to seconds.
pub(in crate::cache) fn duration_seconds(text: &str) -> Option<f64> {
    /// `10y` to `humantime`, whose years have 365.25 days.
    const TEN_YEARS: Duration = Duration::from_secs(315_576_000);

    // `humantime` reads `M` as months, which users rarely mean.
    let has_clear_unit = text.ends_with(char::is_alphabetic) && !text.contains('M');
    if !has_clear_unit {
        return None;
    }

    let duration = crate::types::parse_duration(text).ok()?;
    Some(if duration == TEN_YEARS { MAX_TTL_SECONDS as f64 } else { duration.as_secs_f64() })
}

/// Validates a TTL.
///
/// # Errors
/// `bad_request` if it is zero or longer than [`MAX_TTL_SECONDS`].
pub(crate) fn check_ttl(ttl: Duration) -> Result<(), ServiceError> {
    if ttl.is_zero() || ttl > Duration::from_secs(MAX_TTL_SECONDS) {
        let seconds = ttl.as_secs_f64();
        return Err(bad_request(format!(
            "field \"ttl\": {seconds:?} s must be above 0 and at most {MAX_TTL_SECONDS} s (10 years)"
        )));
    }

    Ok(())
}

fn ttl_out_of_range(kind: &str, name: &str, seconds: f64) -> ServiceError {
    bad_request(format!("{kind} \"{name}\": {seconds:?} s is outside 0 to {MAX_TTL_SECONDS} s (10 years)"))
}

/// Validates a TTL and converts it to milliseconds, rounding up.
pub(in crate::cache) fn checked_ttl_ms(ttl: Duration) -> Result<u64, ServiceError> {
    check_ttl(ttl)?;
    Ok(ttl.as_nanos().div_ceil(1_000_000) as u64)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn oversized_keys_and_values_are_rejected_with_size_and_limit() {
        assert!(check_key(b"k").is_ok() && check_key(&[7; MAX_KEY_BYTES]).is_ok());
        assert_eq!(check_key(b"").unwrap_err().code, BAD_REQUEST);

        let long = check_key(&[7; MAX_KEY_BYTES + 1]).unwrap_err();
        assert_eq!(long.code, TOO_LARGE);
        assert!(long.message.contains("\"key\"") && long.message.contains("1025") && long.message.contains("1024"));

        let limits = Limits { max_value_bytes: 10 };
        assert!(limits.check_value(&[7; 10]).is_ok());

        let large = limits.check_value(&[7; 11]).unwrap_err();
        assert_eq!(large.code, TOO_LARGE);
        assert!(large.message.contains("\"value\"") && large.message.contains("11 bytes"), "{large}");
    }

    #[test]
    fn ttl_accepts_fractions_and_rejects_negative_huge_and_nan() {
        let ttl_from_seconds = |seconds| named_ttl_from_seconds("field", "ttl", seconds);

        assert_eq!(ttl_from_seconds(0.0).unwrap(), None);
        assert_eq!(ttl_from_seconds(-0.0).unwrap(), None);
        assert_eq!(ttl_from_seconds(1.5).unwrap(), Some(Duration::from_millis(1500)));
        assert_eq!(ttl_from_seconds(0.000_01).unwrap(), Some(Duration::from_millis(1)));
        assert!(ttl_from_seconds(MAX_TTL_SECONDS as f64).is_ok());

        for bad in [-0.001, -1.0, f64::NAN, f64::INFINITY, MAX_TTL_SECONDS as f64 + 1.0] {
            let rejected = ttl_from_seconds(bad).unwrap_err();
            assert_eq!(rejected.code, BAD_REQUEST);
            assert!(rejected.message.contains("\"ttl\"") && rejected.message.contains("315360000"), "{rejected}");
        }

        assert!(check_ttl(Duration::ZERO).is_err() && check_ttl(Duration::from_secs(MAX_TTL_SECONDS + 1)).is_err());
    }

    #[test]
    fn the_value_limit_follows_a_small_max_payload_and_never_exceeds_its_own() {
        assert_eq!(Limits::within_payload(1024 * 1024).max_value_bytes, MAX_VALUE_BYTES);
        assert_eq!(Limits::within_payload(64 * 1024).max_value_bytes, 64 * 1024 - 5120);
        assert_eq!(Limits::within_payload(100).max_value_bytes, 0);
    }
}
