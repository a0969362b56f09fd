//! The interface between `import` and the two kinds of ring.

use super::format::reader::{NumberedRecord, Record};
use crate::cli::common::exit::CliError;
use crate::rpc::CallError;

/// The result of importing a record.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Stored,
    /// The key keeps what it has.
    Existing,
    Expired,
}

/// What to do with a key that exists in the ring.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnExisting {
    /// Keep it, and fail in the end if it differs from the file.
    Compare,
    Skip,
    Overwrite,
}

pub(super) trait Target {
    type Record: Record;

    /// Makes one attempt to store the records of a batch, and returns their results in order.
    async fn store(
        &mut self,
        batch: &[NumberedRecord<Self::Record>],
    ) -> Result<Vec<Result<Outcome, CallError>>, CliError>;

    /// Returns once the replicas have all records, with the number of entries that were evicted meanwhile.
    async fn finish(self) -> Result<u64, CliError>;
}
