//! Stores the progress in the ring's bucket, under keys that no node watches.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use super::position::StreamPosition;
use super::record::RelayRecord;
use crate::connect::Connection;
use crate::coord::nats::NatsStore;
use crate::coord::{Revision, Store};
use crate::service::{BoxError, Grant};
use crate::types::RingName;

const RECORD_KEY: &str = "stream.relay";
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub(in crate::consumer) struct ProgressBucket {
    connection: Connection,
    ring: RingName,
    store: OnceCell<NatsStore>,
}

fn position_key(grant: &Grant) -> String {
    format!("stream.{}", grant.partition)
}

impl ProgressBucket {
    pub(in crate::consumer) fn new(connection: &Connection, ring: &RingName) -> Self {
        Self { connection: connection.clone(), ring: ring.clone(), store: OnceCell::new() }
    }

    /// `None` before the ring's first node has started.
    async fn store(&self) -> Result<Option<&NatsStore>, BoxError> {
        if !self.store.initialized()
            && let Some(store) = NatsStore::find(&self.connection, &self.ring).await?
        {
            let _ = self.store.set(store);
        }

        Ok(self.store.get())
    }

    pub(in crate::consumer) async fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, BoxError> {
        let Some(store) = self.store().await? else { return Ok(None) };
        let Some(value) = store.get_latest(key).await?.and_then(|entry| entry.value) else { return Ok(None) };

        let parsed = serde_json::from_slice(&value);
        parsed.map(Some).map_err(|error| format!("cannot parse '{key}' in the ring's bucket: {error}").into())
    }

    /// `known` is the revision of this owner's last write, if that succeeded.
    pub(in crate::consumer) async fn write(
        &self,
        grant: &Grant,
        key: &str,
        known: Option<Revision>,
        value: Bytes,
    ) -> Result<Revision, BoxError> {
        let store = self.store().await?.ok_or("the ring's bucket does not exist")?;
        let expected = match known {
            Some(revision) => revision,
            None => store.get_latest(key).await?.map_or(Revision::NONE, |entry| entry.revision),
        };

        // Checked after the read, so that the revision cannot be that of a later owner's write.
        if !grant.is_current() {
            return Err("this node's lease has lapsed".into());
        }

        Ok(store.cas(key, expected, value, WRITE_TIMEOUT).await?)
    }

    pub(super) async fn read_record(&self) -> Result<Option<RelayRecord>, BoxError> {
        self.read(RECORD_KEY).await
    }

    pub(super) async fn write_record(
        &self,
        grant: &Grant,
        known: Option<Revision>,
        json: Bytes,
    ) -> Result<Revision, BoxError> {
        self.write(grant, RECORD_KEY, known, json).await
    }

    /// The position at the partition's last handoff. The relay knows which messages were finished since.
    pub(super) async fn read_position(&self, grant: &Grant) -> Result<StreamPosition, BoxError> {
        Ok(self.read(&position_key(grant)).await?.unwrap_or_default())
    }

    pub(super) async fn write_position(&self, grant: &Grant, position: &StreamPosition) -> Result<(), BoxError> {
        self.write(grant, &position_key(grant), None, serde_json::to_vec(position)?.into()).await.map(drop)
    }
}
