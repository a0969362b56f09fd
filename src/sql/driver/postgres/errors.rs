//! Describes the client library's errors, and tells configuration errors from outages.

use std::error::Error;

use tokio_postgres::error::{DbError, SqlState};
use tokio_rustls::rustls;

use crate::cache::WriteError;
use crate::sql::model::CheckError;

const HANDSHAKE_FAILURE: &str = "error performing TLS handshake";

/// Parts of the messages with which PgBouncer rejects a login. It gives these the same SQLSTATE as an outage.
const POOLER_REJECTIONS: [&str; 6] = [
    "no such database",
    "no such user",
    "does not exist",
    "authentication failed",
    "unsupported startup parameter",
    "SSL required",
];

pub(super) fn failed(error: &(dyn Error + 'static)) -> WriteError {
    WriteError::Failed(describe_error(error).into())
}

/// Classifies configuration errors as permanent (`CheckError::Wrong`), and other errors as transient
/// (`CheckError::Away`).
pub(super) fn to_check_error(error: &(dyn Error + 'static)) -> CheckError {
    let mut causes = std::iter::successors(Some(error), |&error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<tokio_postgres::Error>()) {
        Some(cause) if is_configuration_error(cause) => CheckError::Wrong(describe_error(cause)),
        _ => CheckError::Away(describe_error(error)),
    }
}

/// Whether a connection failed in the TLS handshake or was denied its login, so that libpq would try without TLS.
pub(super) fn may_work_without_tls(error: &tokio_postgres::Error) -> bool {
    match error.as_db_error() {
        Some(db_error) => db_error.code().code().starts_with("28"),
        None => error.to_string().starts_with(HANDSHAKE_FAILURE),
    }
}

fn is_configuration_error(error: &tokio_postgres::Error) -> bool {
    if let Some(db_error) = error.as_db_error() {
        return is_permanent(db_error);
    }

    match error.source().and_then(|cause| cause.downcast_ref::<std::io::Error>()) {
        // A certificate that either side rejects, as opposed to a connection that breaks.
        Some(io_error) if io_error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => true,
        Some(_) => false,
        // The library reveals the kind of an error only in its message. These are a missing password, a login method
        // that cannot be used, and a server without TLS.
        None => ["invalid configuration", "authentication error", HANDSHAKE_FAILURE]
            .iter()
            .any(|kind| error.to_string().starts_with(kind)),
    }
}

fn is_permanent(error: &DbError) -> bool {
    if *error.code() == SqlState::PROTOCOL_VIOLATION {
        // The server itself reports this for a query with more than one parameter.
        return error.routine() == Some("exec_bind_message")
            || POOLER_REJECTIONS.iter().any(|part| error.message().contains(part));
    }

    // SQLSTATE classes: syntax or access rule, authorisation, unknown database, unknown schema, invalid data.
    ["42", "28", "3D", "3F", "22"].iter().any(|class| error.code().code().starts_with(class))
}

/// Formats an error with its causes, because the top-level message is generic. A server error is reported verbatim, on
/// one line.
pub(super) fn describe_error(error: &(dyn Error + 'static)) -> String {
    if let Some(db_error) = error.downcast_ref::<tokio_postgres::Error>().and_then(tokio_postgres::Error::as_db_error) {
        let detail = db_error.detail().filter(|detail| !detail.is_empty());
        let detail = detail.map_or(String::new(), |detail| format!(" ({detail})"));
        return format!("{}{detail}", db_error.message()).replace('\n', " ");
    }

    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }

        cause = error.source();
    }

    // Unlike libpq, every mode but `verify-ca` checks the name if the URL has `sslrootcert`.
    if text.contains("not valid for name") || text.contains("NotValidForName") {
        text.push_str("; use the certificate's host name, or sslmode=verify-ca to accept any name");
    } else if text.contains("UnknownIssuer") {
        text.push_str("; name the certificate's authority with sslrootcert=FILE");
    } else if text.contains("server does not support TLS") {
        text.push_str("; turn on TLS in the server, or set sslmode=disable if the network is trusted");
    }

    text
}
