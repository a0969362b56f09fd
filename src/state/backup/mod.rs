//! Exports and imports. Their messages are encoded with postcard, so fields can only be appended.
//!
//! - An owner serves `export`, the first and last step of an `import`, and its `records`. Start at `execute`.
//! - A command uses the `client`. It takes a `cut` of a ring that has sends, and follows the `plan` of an import.

#[cfg(feature = "cli")]
pub(super) mod client;
#[cfg(feature = "cli")]
pub(super) mod cut;
pub(super) mod export;
mod import;
#[cfg(feature = "cli")]
pub(super) mod plan;
pub(super) mod records;
#[cfg(all(feature = "cli", feature = "guard-switches"))]
pub(super) mod simulated;

use export::{CENSUS_OPERATION, EXPORT_OPERATION, HOLD_OPERATION};
use import::{BEGIN_IMPORT_OPERATION, FINISH_IMPORT_OPERATION};

use super::executor::{TurnExecutor, UncommittedOutcome};
use super::inspection::{decode, decode_extended};
use crate::service::{Grant, Request, ServiceError};

/// Each of these is for the whole partition of its call's key.
pub(super) const EXPORT_OPERATIONS: [&str; 3] = [CENSUS_OPERATION, EXPORT_OPERATION, HOLD_OPERATION];
pub(super) const IMPORT_OPERATIONS: [&str; 2] = [BEGIN_IMPORT_OPERATION, FINISH_IMPORT_OPERATION];

/// Executes one of those operations. `consumes` says whether this node consumes a stream.
pub(super) fn execute(
    executor: &TurnExecutor,
    grant: &Grant,
    request: &Request,
    consumes: bool,
) -> Result<UncommittedOutcome, ServiceError> {
    let payload = &request.payload;

    match request.operation.as_str() {
        CENSUS_OPERATION => export::census(executor, grant, &decode::<String>(payload)?, consumes),
        HOLD_OPERATION => export::hold(executor, grant, &decode(payload)?),
        EXPORT_OPERATION => {
            let (request, knows_sends) = decode_extended(payload)?;
            export::page(executor, grant, &request, knows_sends == Some(true), consumes)
        }
        FINISH_IMPORT_OPERATION => import::finish(executor, grant, &decode(payload)?),
        _ => {
            let (start, details) = decode_extended(payload)?;
            import::begin(executor, grant, start, details.unwrap_or_default(), consumes)
        }
    }
}
