//! Tells the errors of a row from those of the database file or its schema.

use rusqlite::ErrorCode;

use crate::cache::WriteError;
use crate::service::BoxError;

/// Whether the error would recur for the same row. Errors of the database file may be transient.
pub(super) fn is_permanent(error: &rusqlite::Error) -> bool {
    let transient = [
        ErrorCode::DatabaseBusy,
        ErrorCode::DatabaseLocked,
        ErrorCode::OutOfMemory,
        ErrorCode::ReadOnly,
        ErrorCode::OperationInterrupted,
        ErrorCode::OperationAborted,
        ErrorCode::SystemIoFailure,
        ErrorCode::DatabaseCorrupt,
        ErrorCode::DiskFull,
        ErrorCode::CannotOpen,
        ErrorCode::FileLockingProtocolFailed,
        ErrorCode::SchemaChanged,
        ErrorCode::NotADatabase,
    ];

    // An error that points to a place in the SQL has its own variant.
    matches!(error, rusqlite::Error::SqlInputError { .. })
        || error.sqlite_error_code().is_some_and(|code| !transient.contains(&code))
}

pub(super) fn is_foreign_key_violation(error: &rusqlite::Error) -> bool {
    // `ON DELETE RESTRICT` has the extended code of a trigger, so only the message identifies all violations.
    error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
        && error.to_string().starts_with("FOREIGN KEY constraint failed")
}

/// Classifies the error of the row at index `number` of the batch.
pub(super) fn row_error(number: usize, error: rusqlite::Error) -> WriteError {
    let reason = error.to_string();

    // A migration may be in progress. These errors have the same code as those of a row's expressions.
    let is_schema_error = error.sqlite_error_code().is_none_or(|code| code == ErrorCode::Unknown)
        && ["no such table", "no such column", "has no column named"].iter().any(|text| reason.contains(text));

    if is_foreign_key_violation(&error) {
        WriteError::NotYet { number, reason }
    } else if is_permanent(&error) && !is_schema_error {
        WriteError::Refused { number, reason }
    } else {
        failed(error)
    }
}

pub(super) fn failed(error: impl Into<BoxError>) -> WriteError {
    WriteError::Failed(error.into())
}
