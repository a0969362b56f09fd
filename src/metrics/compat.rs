//! Deprecated names, kept for programs written against earlier releases.

use super::SampledMetric;

/// The former name of [`SampledMetric`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `SampledMetric`")]
pub type Figure = SampledMetric;

/// The former name of `MoveOutcome`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `MoveOutcome`")]
pub use super::MoveOutcome as MoveEnd;

/// The former name of `RequestOutcome`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `RequestOutcome`")]
pub use super::RequestOutcome as Outcome;
