//! Deprecated names, kept for programs written against earlier releases.

use std::time::Duration;

use super::{Admin, AdminError, ConfigChange, NodeReports, Overview, ReservationOverview};

/// The former name of [`ConfigChange`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ConfigChange`")]
pub type Change = ConfigChange;

/// The former name of [`NodeReports`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `NodeReports`")]
pub type Told = NodeReports;

/// The former name of [`ReservationOverview`].
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `ReservationOverview`")]
pub type PlacesKeptFor = ReservationOverview;

/// The former name of `OwnershipState`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `OwnershipState`")]
pub use super::OwnershipState as PartitionStanding;

impl Admin {
    /// The former name of [`Self::query_nodes`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `query_nodes`")]
    pub async fn ask_nodes(&self, overview: &Overview) -> NodeReports {
        self.query_nodes(overview).await
    }

    /// The former name of [`Self::wait_for_convergence`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `wait_for_convergence`")]
    pub async fn wait_at_rest(&self, limit: Duration) -> Result<Overview, AdminError> {
        self.wait_for_convergence(limit).await
    }
}
