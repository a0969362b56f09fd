//! Deprecated names, kept for programs written against earlier releases.

use super::{Database, Rows};
use crate::cache::{CacheClient, ContentType};

/// The former name of `InvalidIdentifier`.
#[doc(hidden)]
#[deprecated(since = "0.3.0", note = "renamed to `InvalidIdentifier`")]
pub use super::InvalidIdentifier as InvalidRows;

impl Database {
    /// The former name of [`Self::evict_on_notify`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `evict_on_notify`")]
    pub async fn keep_evicting(self, channel: String, prefix: String, cache: CacheClient) {
        self.evict_on_notify(channel, prefix, cache).await;
    }
}

impl Rows {
    /// The former name of [`Self::with_prefix`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_prefix`")]
    #[must_use]
    pub fn after(self, prefix: impl Into<String>) -> Self {
        self.with_prefix(prefix)
    }

    /// The former name of [`Self::with_content_type`].
    #[doc(hidden)]
    #[deprecated(since = "0.3.0", note = "renamed to `with_content_type`")]
    #[must_use]
    pub fn typed(self, content_type: ContentType) -> Self {
        self.with_content_type(content_type)
    }
}
