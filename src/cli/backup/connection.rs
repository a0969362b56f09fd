//! The connection to a ring of either kind.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use uuid::Uuid;

use super::format::framing::RingKind;
use super::pacing::RequestPacing;
use crate::cache::{CacheClient, Limits};
use crate::cli::common::client::{ClientArgs, call_failure};
use crate::cli::common::exit::{CliError, Code};
use crate::client::RingClient;
use crate::connect::{Connection, despite_elections};
use crate::consumer::StreamOrigin;
use crate::coord::StoreError;
use crate::rpc::CallError;
use crate::state::{STATE_KIND, StateBackupClient};
use crate::types::{PartitionId, RingName};

/// For requests that are small, whatever a partition holds.
const CONCURRENT_PARTITIONS: usize = 16;

pub(super) struct RingConnection {
    nats: Connection,
    name: RingName,
    pub(super) kind: RingKind,
    pub(super) ring: Arc<RingClient>,
    pub(super) pacing: Arc<RequestPacing>,
    /// The limit that the server's `max_payload` sets.
    pub(super) max_value_bytes: usize,
}

impl RingConnection {
    pub(super) async fn open(client: &ClientArgs) -> Result<Self, CliError> {
        let nats = client.connect().await?;
        let admin = client.admin_over(&nats).await?;

        let kind = match admin.exclusive_kind().await?.as_deref() {
            None => RingKind::Cache,
            Some(STATE_KIND) => RingKind::State,
            Some(other) => {
                let message = format!(
                    "ring '{}' runs a service of the kind '{other}', not a cache or stateful workers: check --platform",
                    client.platform
                );

                return Err(CliError::new(Code::Usage, message));
            }
        };

        let ring = Arc::new(client.ring_client().await?);
        let max_value_bytes = Limits::within_payload(nats.max_payload()).max_value_bytes;

        let pacing = Arc::new(RequestPacing::new(client.timeout()));

        Ok(Self { nats, name: client.platform.clone(), kind, ring, max_value_bytes, pacing })
    }

    pub(super) fn cache(&self) -> CacheClient {
        let timeout = self.pacing.timeout();
        CacheClient::new(self.ring.clone(), Limits::default()).with_timeouts(timeout, timeout)
    }

    pub(super) fn state(&self) -> Result<StateBackupClient, CliError> {
        StateBackupClient::new(self.ring.clone(), self.pacing.timeout()).map_err(|error| call_failure(error.into()))
    }

    pub(super) async fn read_origin(&self, id: Uuid) -> Result<StreamOrigin, CliError> {
        let read = || StreamOrigin::read(&self.nats, &self.name, id);
        let origin = despite_elections(&self.nats, read, |error| error.is::<StoreError>()).await;

        origin.map_err(|error| CliError::new(Code::TryAgain, format!("cannot read the ring's progress: {error}")))
    }

    /// Sends a request to every partition, with retries, and returns the responses in the order of the partitions.
    pub(super) async fn query_all<T, F>(&self, request: impl Fn(PartitionId) -> F) -> Result<Vec<T>, CliError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let request = &request;
        let partitions = stream::iter(self.ring.partitions().ids());
        let responses = partitions.map(|partition| self.pacing.retry(move || request(partition)));

        responses.buffered(CONCURRENT_PARTITIONS).try_collect().await
    }
}
