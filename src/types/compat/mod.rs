//! Deprecated names, kept for programs written against earlier releases.

use super::{
    Consistency, DedupInfo, InvalidRequestId, REQUEST_ID_MAX_BYTES, RandomSource, ReplicationSettings, RequestId,
};

/// The name of [`RandomSource`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RandomSource`")]
pub type Chance = RandomSource;

/// The name of [`DedupInfo`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `DedupInfo`")]
pub type Once = DedupInfo;

/// The name of [`ReplicationSettings`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReplicationSettings`")]
pub type CopyRules = ReplicationSettings;

/// The name of [`InvalidRequestId`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `InvalidRequestId`")]
pub type InvalidRequestName = InvalidRequestId;

/// The name of [`REQUEST_ID_MAX_BYTES`] in release 0.2.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `REQUEST_ID_MAX_BYTES`")]
pub const REQUEST_NAME_MAX_BYTES: usize = REQUEST_ID_MAX_BYTES;

impl Consistency {
    /// The name of [`Self::replicas_needed`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `replicas_needed`")]
    pub const fn copies_needed(self, factor: usize) -> usize {
        self.replicas_needed(factor)
    }
}

impl RequestId {
    /// The name of [`Self::generate`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `generate`")]
    pub fn draw(rng: &RandomSource) -> Self {
        Self::generate(rng)
    }

    /// The name of [`Self::is_generated`] in release 0.2.
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `is_generated`")]
    pub const fn is_drawn(self) -> bool {
        self.is_generated()
    }
}
