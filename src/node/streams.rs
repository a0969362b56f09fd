//! Whether a JetStream stream stores what is sent to the ring: it answers each request before the nodes do, with a number of its own.
//! Clients take that for the ring's answer, and no copies are made.
//!
//! At the start such a stream is a reason not to join; one that comes later is told of.

use std::sync::Arc;

use crate::connect::{ConnectError, Connection};
use crate::coord::Store;
use crate::coord::nats::answering_stream;
use crate::rpc::subject;
use crate::types::RingName;

/// # Errors
/// Where there is one, with what to do about it.
pub(super) async fn refuse(nats: &Connection, ring: &RingName, operations: &[&str]) -> Result<(), ConnectError> {
    match answering_stream(nats, &subject::all(ring, operations)).await {
        Ok(None) => Ok(()),
        Ok(Some(stream)) => Err(ConnectError::Client(stream.to_string())),
        Err(error) => {
            tracing::info!(%error, "cannot check whether a JetStream stream captures this ring's subjects");
            Ok(())
        }
    }
}

/// Says where there is one now.
pub(super) async fn tell(store: Arc<dyn Store>, ring: RingName, operations: Vec<&'static str>) {
    match store.answering_stream(&subject::all(&ring, &operations)).await {
        Ok(None) => {}
        Ok(Some(stream)) => tracing::error!("{stream}"),
        Err(error) => tracing::debug!(%error, "cannot check whether a JetStream stream captures this ring's subjects"),
    }
}
