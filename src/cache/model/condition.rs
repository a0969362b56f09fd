//! Preconditions on writes. The owner evaluates them atomically with the write.
//!
//! A condition can also name a *load permit*: the exclusive right to load a missing key (see `storage::permits`). A
//! permit is written as a version, so it travels wherever an expected version does.

use serde::{Deserialize, Serialize};

use super::limits::bad_request;
use crate::service::ServiceError;
use crate::types::{ErrorCode, Version};

/// Error code of a request whose precondition failed. The request was not executed.
pub(crate) const PRECONDITION_FAILED: &str = ErrorCode::PreconditionFailed.as_str();
/// Maximum number of versions that a precondition may list.
pub(crate) const MAX_VERSIONS: usize = 64;

/// Set in the sequence number of every permit and of no entry's version, so that a condition can list either.
pub(in crate::cache) const PERMIT_BIT: u64 = 1 << 63;

/// The entries that a [`Condition`]'s `if_match` or `if_none_match` refers to.
///
/// # Examples
/// ```
/// use nats_ring::cache::{Condition, Matching};
///
/// // Write only if the key exists, like `If-Match: *`.
/// let if_present = Condition { if_match: Some(Matching::Any), ..Condition::NONE };
/// assert!(if_present.check(Some("4.17".parse().unwrap())).is_ok());
/// assert!(if_present.check(None).is_err());
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Matching {
    /// Any existing entry.
    Any,
    /// An entry with one of these versions. A request may list up to 64.
    OneOf(Vec<Version>),
}

/// A request's precondition, with the semantics of HTTP's `If-Match` and `If-None-Match`. Unconditional by default.
///
/// The owner evaluates the condition atomically with the write. If it does not hold, nothing is written and the
/// request fails with the code `precondition_failed`.
///
/// # Examples
/// ```no_run
/// # async fn example(cache: nats_ring::cache::CacheClient) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::cache::{Condition, ContentType, NewEntry};
///
/// let paid = NewEntry { value: "paid".into(), content_type: ContentType::TEXT, ttl: None };
/// // Compare-and-set: fails if another client writes the key after this read.
/// let condition = match cache.get("order:7".into()).await?.found {
///     Some(entry) => Condition::if_version(entry.version),
///     None => Condition::if_absent(),
/// };
/// cache.put("order:7".into(), paid, condition).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Condition {
    /// The entry must match.
    pub if_match: Option<Matching>,
    /// The entry must not match.
    pub if_none_match: Option<Matching>,
}

impl Condition {
    /// No precondition.
    pub const NONE: Self = Self { if_match: None, if_none_match: None };

    /// Requires the entry to have this version, so that it has not changed since it was read.
    pub fn if_version(version: Version) -> Self {
        Self { if_match: Some(Matching::OneOf(vec![version])), if_none_match: None }
    }

    /// Requires that the entry does not exist.
    pub fn if_absent() -> Self {
        Self { if_match: None, if_none_match: Some(Matching::Any) }
    }

    /// Whether there is no precondition.
    pub fn is_none(&self) -> bool {
        *self == Self::NONE
    }

    /// Evaluates the condition against the entry's current version, or `None` if there is no entry.
    ///
    /// # Errors
    /// `precondition_failed`, with the entry's actual state in the message.
    pub fn check(&self, current: Option<Version>) -> Result<(), ServiceError> {
        let matches = |matching: &Matching| match (matching, current) {
            (_, None) => false,
            (Matching::Any, Some(_)) => true,
            (Matching::OneOf(versions), Some(current)) => versions.contains(&current),
        };

        if self.if_match.as_ref().is_some_and(|matching| !matches(matching)) {
            let reason = if self.has_permit() {
                "the load permit is no longer valid"
            } else if self.if_match == Some(Matching::OneOf(Vec::new())) {
                "the condition names no version; If-Match never matches a weak tag (W/\"4.17\"), which a proxy sends \
                 when it compresses a response"
            } else {
                "the expected version does not match"
            };

            return Err(precondition_failed(current, reason));
        }

        if self.if_none_match.as_ref().is_some_and(matches) {
            return Err(precondition_failed(current, "a matching entry already exists"));
        }

        Ok(())
    }

    /// Whether `if_match` lists a load permit. Permits never collide with entry versions.
    pub(crate) fn has_permit(&self) -> bool {
        matches!(&self.if_match, Some(Matching::OneOf(versions)) if versions.iter().any(is_permit))
    }

    /// Rejects version lists longer than `MAX_VERSIONS`.
    pub(in crate::cache) fn check_size(&self) -> Result<(), ServiceError> {
        for matching in [&self.if_match, &self.if_none_match].into_iter().flatten() {
            if let Matching::OneOf(versions) = matching
                && versions.len() > MAX_VERSIONS
            {
                let count = versions.len();
                return Err(bad_request(format!(
                    "the condition lists {count} versions; at most {MAX_VERSIONS} are allowed"
                )));
            }
        }

        Ok(())
    }
}

fn precondition_failed(current: Option<Version>, reason: &str) -> ServiceError {
    let state =
        current.map_or("the key does not exist".to_owned(), |version| format!("the entry has version {version}"));
    ServiceError::not_executed(PRECONDITION_FAILED, [reason, " (", &state, ")"].concat())
}

/// Whether this is the number of a permit, not the version of an entry.
pub(in crate::cache) fn is_permit(version: &Version) -> bool {
    version.sequence & PERMIT_BIT != 0
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::Epoch;

    #[test]
    fn conditions_follow_http_semantics() {
        let (one, two) = [1, 2].map(|sequence| Version { epoch: Epoch::new(4), sequence }).into();
        let list = |versions: &[Version]| Some(Matching::OneOf(versions.to_vec()));
        let condition = |if_match, if_none_match| Condition { if_match, if_none_match };

        // Expected results for: no entry, version `one`, version `two`.
        for (condition, expected) in [
            (Condition::NONE, [true, true, true]),
            (Condition::if_version(one), [false, true, false]),
            (Condition::if_absent(), [true, false, false]),
            (condition(Some(Matching::Any), None), [false, true, true]),
            (condition(list(&[]), None), [false, false, false]),
            (condition(list(&[one, two]), None), [false, true, true]),
            (condition(None, list(&[two])), [true, true, false]),
            (condition(None, list(&[])), [true, true, true]),
            (condition(Some(Matching::Any), list(&[one])), [false, false, true]),
        ] {
            let holds = [None, Some(one), Some(two)].map(|current| condition.check(current).is_ok());
            assert_eq!(holds, expected, "{condition:?}");
        }

        let error = Condition::if_version(one).check(Some(two)).unwrap_err();
        assert_eq!(error.code, "precondition_failed");
        assert!(error.message.contains("version 4.2"), "{error}");
    }
}
