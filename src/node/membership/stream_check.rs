//! Detects a JetStream stream that captures the ring's subjects.
//!
//! Such a stream acknowledges each request before the nodes respond. Clients mistake that for the ring's response, and
//! replication fails. A node refuses to start if there is one, and logs an error if one appears later.

use std::sync::Arc;

use crate::connect::{ConnectError, Connection};
use crate::coord::Store;
use crate::coord::nats::find_capturing_stream;
use crate::rpc::subject;
use crate::types::RingName;

/// Checks at startup that no stream captures the ring's subjects.
///
/// # Errors
///
/// Fails if one does, with advice on how to fix it.
pub(in crate::node) async fn ensure_absent(
    nats: &Connection,
    ring: &RingName,
    operations: &[&str],
) -> Result<(), ConnectError> {
    match find_capturing_stream(nats, &subject::all(ring, operations)).await {
        Ok(None) => Ok(()),
        Ok(Some(stream)) => Err(ConnectError::Client(stream.to_string())),
        Err(error) => {
            tracing::info!(%error, "cannot check whether a JetStream stream captures this ring's subjects");
            Ok(())
        }
    }
}

/// Logs an error if a stream captures the ring's subjects.
pub(in crate::node) async fn log_if_present(store: Arc<dyn Store>, ring: RingName, operations: Vec<&'static str>) {
    match store.answering_stream(&subject::all(&ring, &operations)).await {
        Ok(None) => {}
        Ok(Some(stream)) => tracing::error!("{stream}"),
        Err(error) => tracing::debug!(%error, "cannot check whether a JetStream stream captures this ring's subjects"),
    }
}
