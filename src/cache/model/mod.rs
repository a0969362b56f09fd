//! The cache's vocabulary: entries, their limits and preconditions, and the types that the client API returns.
//!
//! Nothing here holds state or knows a command's wire format. Start at `item`.
//!
//! - Entries: `item` (record format), `content_type`, `tags`, `hashing` (key hashes), `replies` (the client API's
//!   types).
//! - Requests: `limits`, `condition` (preconditions), `consistency` (levels), `selector`, `rejection`.
//! - Values: `merge` (merge patch and append), `number`, `encoding`, `varint`.

pub(super) mod condition;
pub(super) mod consistency;
pub(crate) mod content_type;
pub(super) mod encoding;
pub(super) mod hashing;
pub(super) mod item;
pub(super) mod limits;
pub(crate) mod merge;
pub(crate) mod number;
pub(super) mod rejection;
pub(super) mod replies;
pub(super) mod selector;
pub(crate) mod tags;
pub(super) mod varint;
