//! Assembles a sidecar node: its worker, the ring and, with `--consume`, the stream consumer.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use super::launch::{WorkerToken, own_url, start_error, worker_process};
use super::settings::SidecarConfig;
use crate::cache::Limits;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::serve::{NodeRole, retain_freed_pages, startup};
use crate::config::Config;
use crate::connect::Connections;
use crate::consumer::{Consumer, StreamOptions};
use crate::coord::nats::NatsStore;
use crate::http::front::count_events;
use crate::http::introspection::service_view::ServiceQueries;
use crate::http::{Access, App, BrowserPolicy};
use crate::metrics::Metrics;
use crate::node::{InitialRingSettings, Ring};
use crate::rpc::nats::NatsBus;
use crate::rpc::{Bus, subject};
use crate::service::Service;
use crate::sidecar::api::{SidecarState, sidecar_routes};
use crate::sidecar::{Worker, WorkerHandler, WorkerService, WorkerSupervisor};
use crate::types::{Factor, RingName, spawn_boxed};

const CACHE_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct SidecarRole {
    ring: Ring,
    supervisor: WorkerSupervisor,
    worker_token: WorkerToken,
    metrics: Arc<Metrics>,
    /// The limit for the bodies of calls and their responses.
    body_max_bytes: usize,
}

impl SidecarRole {
    /// Joins the ring once the worker is healthy.
    pub(super) async fn start(
        sidecar: SidecarConfig,
        worker_command: &[OsString],
        config: &Config,
        address: SocketAddr,
    ) -> Result<Self, CliError> {
        retain_freed_pages();
        let nats = startup::connect(config).await?;
        reject_cache_ring(&nats, &config.platform).await?;

        let body_max_bytes = Limits::within_payload(nats.max_payload()).max_value_bytes;
        let worker = Worker::new(
            sidecar.worker.clone(),
            sidecar.calls.max_calls,
            sidecar.worker_timeout,
            sidecar.consume.is_some(),
        );
        let passthrough = sidecar.passthrough.clone();
        let service =
            Arc::new(WorkerService::new(worker, sidecar.hook_timeout, sidecar.calls, passthrough, body_max_bytes));
        let worker_token = WorkerToken::generate();
        let process = worker_process(config, &sidecar, worker_command, &own_url(address, config), &worker_token)?;

        let mut supervisor = WorkerSupervisor { service: Arc::clone(&service), process, start_timeout: config.wait };

        tracing::info!(worker = %sidecar.worker, "waiting for the worker");
        supervisor.start().await.map_err(start_error)?;

        let metrics = Arc::new(Metrics::new(&service.operations()).with_open_operations());
        let node = startup::node_builder(nats, config, address, &metrics)
            .initial_settings(InitialRingSettings { replicas: Factor::new(1).ok(), ..InitialRingSettings::default() })
            // The ring's limit covers `discard`, `restore` and `own` in a row, and would stop the node.
            .extend_hook_limit(sidecar.hook_timeout * 3)
            .call_timeout(sidecar.calls.timeout)
            .queries(ServiceQueries::NAMES.into());

        let ring = match sidecar.consume {
            Some(consume) => consumer(consume, sidecar.worker_timeout, service).start(node).await?,
            None => node.start(service).await?,
        };

        supervisor.service.worker.link.set_ring(&ring);
        ring.answer_queries(Arc::new(ServiceQueries(Arc::clone(&metrics))));
        spawn_boxed(count_events(&ring, Arc::clone(&metrics)));
        Ok(Self { ring, supervisor, worker_token, metrics, body_max_bytes })
    }
}

impl NodeRole for SidecarRole {
    /// A call passes through several tasks, and waking a second thread for them takes longer than their work.
    const THREADS: Option<usize> = Some(1);

    fn ring(&self) -> &Ring {
        &self.ring
    }

    fn app(&self, access: Option<Access>, browser_policy: BrowserPolicy, leaving: CancellationToken) -> App {
        let service = Arc::clone(&self.supervisor.service);
        let metrics = Arc::clone(&self.metrics);
        let state = SidecarState::new(self.ring.clone(), service, metrics, self.body_max_bytes, leaving);

        App::without_fast_path(sidecar_routes(state), self.worker_token.add_to(access), browser_policy)
    }

    async fn supervise(&mut self) {
        self.supervisor.run(&self.ring).await;
    }

    async fn finish(self) -> Result<(), CliError> {
        self.supervisor.stop().await.map_err(|reason| {
            let message = format!(
                "the drain did not finish, because {reason}: keep the worker running until its sidecar has exited"
            );

            CliError::new(Code::DrainIncomplete, message)
        })
    }
}

/// A sidecar in a cache's ring would be handed that cache's entries.
async fn reject_cache_ring(nats: &Connections, ring: &RingName) -> Result<(), CliError> {
    // A new ring's subjects may belong to a stream, which would store the request.
    if !matches!(NatsStore::find(nats.data(), ring).await, Ok(Some(_))) {
        return Ok(());
    }

    let bus = NatsBus::new(nats.data().clone());
    let response = bus.request(&subject::entry(ring, "stats"), Vec::new(), Bytes::new(), CACHE_CHECK_TIMEOUT).await;
    let stats = response.ok().and_then(|response| serde_json::from_slice::<Value>(&response.payload).ok());

    if stats.is_some_and(|stats| stats["cache"].is_object()) {
        return Err(CliError::new(Code::RingDisagrees, format!("ring '{ring}' is a cache: choose another --platform")));
    }

    Ok(())
}

fn consumer(mut options: StreamOptions, worker_timeout: Duration, service: Arc<WorkerService>) -> Consumer {
    let handler = WorkerHandler::new(Arc::clone(&service), &mut options);
    let timeout_margin = options.message_timeout.saturating_add(worker_timeout);

    Consumer::with_options(StreamOptions { timeout_margin, ..options }, handler).service(service)
}
