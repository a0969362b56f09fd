//! Assembles a sidecar node whose worker's state the ring keeps (`--state`).

use std::ffi::OsString;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::launch::{WorkerToken, own_url, start_error, worker_process};
use super::settings::SidecarConfig;
use crate::cache::Limits;
use crate::cli::common::exit::CliError;
use crate::cli::serve::{NodeRole, retain_freed_pages, startup};
use crate::config::Config;
use crate::http::front::count_events;
use crate::http::introspection::service_view::ServiceQueries;
use crate::http::{Access, App, BrowserPolicy};
use crate::metrics::Metrics;
use crate::node::Ring;
use crate::sidecar::api::{StatefulState, stateful_routes};
use crate::sidecar::{Passthrough, StatefulSupervisor, StatefulWorker};
use crate::state::{RawHandler, StateService, StateSettings, sends_max_bytes};
use crate::types::spawn_boxed;

pub(super) struct StatefulRole {
    ring: Ring,
    service: Arc<StateService>,
    supervisor: StatefulSupervisor,
    worker_token: WorkerToken,
    metrics: Arc<Metrics>,
    /// The limit for the bodies of calls.
    body_max_bytes: usize,
    passthrough: Passthrough,
    http_timeout: Duration,
}

impl StatefulRole {
    /// Joins the ring once the worker is healthy.
    pub(super) async fn start(
        mut sidecar: SidecarConfig,
        state: StateSettings,
        worker_command: &[OsString],
        config: &Config,
        address: SocketAddr,
    ) -> Result<Self, CliError> {
        retain_freed_pages();
        let nats = startup::connect(config).await?;
        let body_max_bytes = Limits::within_payload(nats.max_payload()).max_value_bytes;

        // Further messages would only wait for the worker, and keep calls from it.
        if let Some(stream) = &mut sidecar.consume {
            stream.concurrency = stream.concurrency.min(sidecar.calls.max_calls);
        }

        let passthrough = sidecar.passthrough.clone();
        let worker =
            StatefulWorker::new(sidecar.worker.clone(), sidecar.calls, passthrough.clone(), sidecar.consume.as_mut());
        let worker = Arc::new(worker);
        let worker_token = WorkerToken::generate();
        let process = worker_process(config, &sidecar, worker_command, &own_url(address, config), &worker_token)?;
        let mut supervisor = StatefulSupervisor::new(Arc::clone(&worker), process, sidecar.worker_timeout, config.wait);

        tracing::info!(worker = %sidecar.worker, "waiting for the worker");
        supervisor.start().await.map_err(start_error)?;

        let metrics = Arc::new(Metrics::new(&worker.operations()).with_open_operations());
        let node = startup::node_builder(nats, config, address, &metrics);

        // One partition can hold all waiting sends, and must still move if it has no other replica.
        let sends_bytes = usize::try_from(sends_max_bytes(config.memory_bytes)).unwrap_or(usize::MAX);
        let node = startup::with_replication(node, config)
            .staging_bytes(startup::staging_bytes(config.memory_bytes).saturating_add(sends_bytes))
            .call_timeout(sidecar.calls.timeout)
            .queries(ServiceQueries::NAMES.into());

        let state = StateSettings {
            memory_bytes: config.memory_bytes,
            forward_headers: passthrough.caller_headers.clone(),
            settings_hash: Some(passthrough.settings_hash()),
            ..state
        };
        let (ring, service) = match sidecar.consume {
            Some(stream) => state.start_consuming(worker.clone(), stream, node).await?,
            None => state.start(worker.clone(), node).await?,
        };

        worker.link.set_ring(&ring);
        ring.answer_queries(Arc::new(ServiceQueries(Arc::clone(&metrics))));
        spawn_boxed(count_events(&ring, Arc::clone(&metrics)));

        let http_timeout = sidecar.calls.http_timeout;
        Ok(Self { ring, service, supervisor, worker_token, metrics, body_max_bytes, passthrough, http_timeout })
    }
}

impl NodeRole for StatefulRole {
    /// A call passes through several tasks, and waking a second thread for them takes longer than their work.
    const THREADS: Option<usize> = Some(1);

    fn ring(&self) -> &Ring {
        &self.ring
    }

    fn app(&self, access: Option<Access>, browser_policy: BrowserPolicy, leaving: CancellationToken) -> App {
        let service = Arc::clone(&self.service);
        let metrics = Arc::clone(&self.metrics);
        let state = StatefulState::new(
            self.ring.clone(),
            service,
            metrics,
            self.body_max_bytes,
            self.passthrough.clone(),
            self.http_timeout,
            leaving,
        );

        App::without_fast_path(stateful_routes(state), self.worker_token.add_to(access), browser_policy)
    }

    async fn supervise(&mut self) {
        self.supervisor.run().await;
    }

    async fn finish(self) -> Result<(), CliError> {
        self.supervisor.stop().await;
        Ok(())
    }
}
