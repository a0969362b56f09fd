//! Notices when a consumer is not doing its work: `streams` checks the streams again and again, and `stall` the node's
//! own progress.

pub(super) mod stall;
pub(super) mod streams;
