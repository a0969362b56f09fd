//! Errors in the configuration of a database, and of the checks at startup.

/// Why a database cannot be used: an error from [`Database::at`](crate::sql::Database::at), or from creating a loader
/// or writer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseError {
    /// The URL's scheme is not supported.
    #[error("'{0}' is not a database URL; expected sqlite:FILE or postgres://USER:PASSWORD@HOST/DATABASE")]
    Address(String),
    /// The URL is malformed.
    #[error("invalid database URL: {0}")]
    Invalid(String),
    /// The program was built without this database's feature.
    #[error("this program was built without {0}; rebuild it with the feature '{0}'")]
    NotBuiltIn(&'static str),
    /// Writing requires a table with a single value column.
    #[error("writing to a database requires a table and a value column")]
    NotWritable,
    /// A table or column name is invalid.
    #[error(transparent)]
    Rows(#[from] InvalidIdentifier),
}

/// Why a database failed its read or write check.
///
/// ```no_run
/// # async fn example(loader: nats_ring::sql::RowLoader) -> Result<(), nats_ring::BoxError> {
/// use nats_ring::sql::CheckError;
///
/// match loader.check().await {
///     Ok(()) => {}
///     Err(CheckError::Away(reason)) => eprintln!("starting although the database is unavailable: {reason}"),
///     Err(CheckError::Wrong(reason)) => return Err(reason.into()),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The configuration is wrong, for example a name, password or query. Retrying does not help.
    #[error("{0}")]
    Wrong(String),
    /// The database is unavailable, or failed in another way that may be transient.
    #[error("{0}")]
    Away(String),
}

/// An invalid table or column name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "'{0}' is not a valid table or column name; as in SQL, use double quotes if it contains characters other than \
     letters, digits and _"
)]
pub struct InvalidIdentifier(pub(super) String);
