//! The choice between the drivers that are built in.

use std::sync::Arc;

use futures::stream::BoxStream;

use crate::service::BoxError;

/// The driver of a database, with its connections.
#[derive(Clone)]
pub(in crate::sql) enum Engine {
    #[cfg(feature = "sqlite")]
    Sqlite(Arc<super::sqlite::Sqlite>),
    #[cfg(feature = "postgres")]
    Postgres(Arc<super::postgres::Postgres>),
}

impl Engine {
    /// Streams the payloads of later notifications on `channel`, until the connection closes.
    pub(in crate::sql) async fn listen(
        &self,
        #[cfg_attr(not(feature = "postgres"), expect(unused_variables, reason = "SQLite has no channels"))]
        channel: &str,
    ) -> Result<BoxStream<'static, String>, BoxError> {
        match self {
            #[cfg(feature = "sqlite")]
            Self::Sqlite(_) => Err("SQLite does not support change notifications".into()),
            #[cfg(feature = "postgres")]
            Self::Postgres(postgres) => postgres.listen(channel).await,
        }
    }
}
