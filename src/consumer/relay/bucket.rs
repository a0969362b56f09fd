//! Stores the progress in the ring's bucket, under keys that no node watches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

use super::position::StreamPosition;
use super::record::RelayRecord;
use crate::connect::Connection;
use crate::coord::nats::NatsStore;
use crate::coord::{CasError, Revision, Store};
use crate::service::{BoxError, Grant};
use crate::types::RingName;

const RECORD_KEY: &str = "stream.relay";
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const UPDATE_ATTEMPTS: usize = 4;

pub(in crate::consumer) struct ProgressBucket {
    /// Where to find the store. `None` if that was given.
    location: Option<(Connection, RingName)>,
    store: OnceCell<Arc<dyn Store>>,
    reads_any_replica: bool,
}

fn position_key(grant: &Grant) -> String {
    format!("stream.{}", grant.partition)
}

impl ProgressBucket {
    pub(in crate::consumer) fn new(connection: &Connection, ring: &RingName) -> Self {
        Self { location: Some((connection.clone(), ring.clone())), store: OnceCell::new(), reads_any_replica: false }
    }

    /// An operator's permissions allow only direct reads, which can be slightly stale.
    #[cfg(feature = "cli")]
    pub(in crate::consumer) fn for_operator(connection: &Connection, ring: &RingName) -> Self {
        Self { reads_any_replica: true, ..Self::new(connection, ring) }
    }

    #[cfg(feature = "testing")]
    pub(in crate::consumer) fn in_store(store: Arc<dyn Store>) -> Self {
        Self { location: None, store: store.into(), reads_any_replica: false }
    }

    /// `None` before the ring's first node has started.
    async fn store(&self) -> Result<Option<&dyn Store>, BoxError> {
        if !self.store.initialized()
            && let Some((connection, ring)) = &self.location
            && let Some(store) = NatsStore::find(connection, ring).await?
        {
            let _ = self.store.set(Arc::new(store));
        }

        Ok(self.store.get().map(Arc::as_ref))
    }

    pub(in crate::consumer) async fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, BoxError> {
        let Some(store) = self.store().await? else { return Ok(None) };
        let entry = if self.reads_any_replica { store.get(key).await? } else { store.get_latest(key).await? };
        let Some(value) = entry.and_then(|entry| entry.value) else { return Ok(None) };

        let parsed = serde_json::from_slice(&value);
        parsed.map(Some).map_err(|error| format!("cannot parse '{key}' in the ring's bucket: {error}").into())
    }

    /// Changes a value that any node may write, and returns it. A missing or damaged one counts as the default.
    pub(in crate::consumer) async fn update<T>(&self, key: &str, change: impl Fn(&mut T)) -> Result<T, BoxError>
    where
        T: Clone + Default + PartialEq + Serialize + DeserializeOwned,
    {
        let store = self.store().await?.ok_or("the ring's bucket does not exist")?;

        for _ in 0..UPDATE_ATTEMPTS {
            let entry = store.get_latest(key).await?;
            let revision = entry.as_ref().map_or(Revision::NONE, |entry| entry.revision);
            let old: T = entry.and_then(|entry| serde_json::from_slice(&entry.value?).ok()).unwrap_or_default();

            let mut new = old.clone();
            change(&mut new);
            if new == old {
                return Ok(new);
            }

            match store.cas(key, revision, serde_json::to_vec(&new)?.into(), WRITE_TIMEOUT).await {
                Ok(_) => return Ok(new),
                Err(CasError::Conflict) => {}
                Err(error) => return Err(error.into()),
            }
        }

        Err(CasError::Conflict.into())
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

    pub(in crate::consumer) async fn read_record(&self) -> Result<Option<RelayRecord>, BoxError> {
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
