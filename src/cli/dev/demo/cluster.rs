//! The demo's cluster: a private NATS server, the nodes and the clients, with helpers that wait for a condition.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::http_client::NodeHttpClient;
use crate::cli::common::signals::Signals;
use crate::cli::dev::fleet::{Fleet, FleetConfig};
use crate::cli::dev::nats_server::{self, PrivateServer};
use crate::cli::dev::node::{DevNode, DevNodeState};
use crate::cli::dev::process::LaunchConfig;
use crate::cli::dev::ring_state::{MergedRingState, PolledStatuses};
use crate::cli::dev::workspace::{DevWorkspace, print};
use crate::connect::{ConnectOptions, Connection};
use crate::rpc::nats::NatsBus;
use crate::types::{BootClock, Clock, Time};

/// Name of the demo's ring.
pub(super) const RING: &str = "demo";
const ZONES: usize = 2;
/// Timeout for each wait in a step. Generous, because the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for a crashed process to be reaped and its last log lines read.
const EXIT_DETECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// All processes and connections of the demo.
pub(super) struct DemoCluster {
    pub(super) fleet: Fleet,
    pub(super) ring_state: MergedRingState,
    pub(super) http: NodeHttpClient,
    pub(super) bus: NatsBus,
    server: PrivateServer,
    workspace: DevWorkspace,
    started: Time,
}

impl DemoCluster {
    /// Starts the NATS server, but no nodes.
    pub(super) async fn start(logs: Option<PathBuf>) -> Result<Self, CliError> {
        let started = BootClock.now();
        let (workspace, mut cleanup) = DevWorkspace::open(logs)?;
        let binary = nats_server::find().await?;
        let any_port = 0;
        let server = workspace.start_server(&binary, any_port, &mut cleanup).await?;
        let connection = Connection::open(&ConnectOptions::new([server.url.clone()])).await?;

        let launch = LaunchConfig {
            program: workspace.program.clone(),
            nats: server.url.clone(),
            ring: RING.to_owned(),
            env_to_remove: std::env::vars_os().map(|(name, _)| name).filter(is_setting).collect(),
            flags: Vec::new(),
            worker_command: None,
        };

        let config = FleetConfig { launch, zones: ZONES, http_from: 0, logs: workspace.logs.clone() };
        let cluster = Self {
            fleet: Fleet::new(config, cleanup),
            ring_state: MergedRingState::default(),
            http: NodeHttpClient::new(REQUEST_TIMEOUT),
            bus: NatsBus::new(connection),
            server,
            workspace,
            started,
        };

        cluster.log(&format!("NATS {} started ({})", binary.version, binary.program.display()));
        Ok(cluster)
    }

    /// Prints a line, prefixed with the elapsed time.
    pub(super) fn log(&self, text: &str) {
        print(&format!("{:>6.1} s  {text}", BootClock.now().since(self.started).as_secs_f64()));
    }

    /// Processes node events until `condition` holds, and returns the time taken.
    ///
    /// Fails if a node exits unexpectedly, or on timeout, with a description of the cluster's state.
    pub(super) async fn wait_until(
        &mut self,
        description: &str,
        condition: impl Fn(&Fleet, &MergedRingState) -> bool,
    ) -> Result<Duration, CliError> {
        let wait_started = BootClock.now();
        while !condition(&self.fleet, &self.ring_state) {
            if let Some(exit) = self.unexpected_exit() {
                return Err(self.failure(&format!("{description}: {exit}")));
            }

            let remaining = STEP_TIMEOUT.saturating_sub(BootClock.now().since(wait_started));
            let Ok(Some(event)) = tokio::time::timeout(remaining, self.fleet.next()).await else {
                return Err(self
                    .failure(&format!("{description}: timed out after {STEP_TIMEOUT:?}; {}", self.describe_state())));
            };

            self.fleet.handle_event(event);
            let members = self.fleet.members.iter().filter(|member| member.process.is_some());
            let statuses: PolledStatuses<'_> =
                members.map(|member| (member.name.as_str(), member.polled.as_ref())).collect();

            self.ring_state.update(&statuses, BootClock.now());
        }

        Ok(BootClock.now().since(wait_started))
    }

    /// Describes the first node that exited unexpectedly, if any.
    fn unexpected_exit(&self) -> Option<String> {
        let exit = self.fleet.members.iter().find(|member| member.failed)?;
        Some(format!("{} ended ({})", exit.name, exit.state.detail().unwrap_or_default()))
    }

    /// Adds an unexpected node exit to `failure` as its likely cause. Waits briefly, because requests can fail before
    /// the exit is noticed.
    pub(super) async fn with_cause(&mut self, failure: CliError) -> CliError {
        let exit_detected = async {
            while self.unexpected_exit().is_none()
                && let Some(event) = self.fleet.next().await
            {
                self.fleet.handle_event(event);
            }
        };

        // A timeout means that no node crashed.
        let _ = tokio::time::timeout(EXIT_DETECTION_TIMEOUT, exit_detected).await;
        match self.unexpected_exit() {
            Some(exit) if !failure.message.contains(&exit) => {
                CliError::new(failure.code, format!("{}; before this failure, {exit}", failure.message))
            }
            _ => failure,
        }
    }

    /// Describes each node's state and partition count.
    fn describe_state(&self) -> String {
        let describe_node = |member: &DevNode| {
            format!(
                "{} is {} with {} partitions",
                member.name,
                member.state.label(),
                self.ring_state.owned_count(&member.name)
            )
        };

        let nodes: Vec<String> = self.fleet.members.iter().map(describe_node).collect();
        format!(
            "{}; {} of {} partitions served",
            nodes.join(", "),
            self.ring_state.served(),
            self.ring_state.cells.len()
        )
    }

    /// Builds the failure that ends the demo.
    pub(super) fn failure(&self, description: &str) -> CliError {
        let logs = if self.workspace.keeps_logs {
            format!("see {}", self.workspace.logs.display())
        } else {
            "run it again with --logs DIR to keep the logs".to_owned()
        };

        CliError::new(Code::Internal, format!("the demo failed: {description}; {logs}"))
    }

    /// Addresses of the ready nodes, excluding the one at index `excluded`.
    pub(super) fn addresses(&self, excluded: Option<usize>) -> Vec<SocketAddr> {
        let members = self.fleet.members.iter().enumerate();
        let ready = members.filter(|(index, member)| member.state == DevNodeState::Ready && Some(*index) != excluded);
        ready.filter_map(|(_, member)| member.address).collect()
    }

    /// Number of partitions owned by each running node.
    pub(super) fn owned_counts(&self) -> Vec<usize> {
        let running = self.fleet.members.iter().filter(|member| member.process.is_some());
        running.map(|member| self.ring_state.owned_count(&member.name)).collect()
    }

    /// Stops all processes. Returns the demo's total duration in seconds.
    pub(super) async fn shut_down(mut self, signals: &mut Signals) -> Result<f64, CliError> {
        let force_kill = signals.next();

        self.fleet.shut_down(force_kill, |_| ()).await;
        let exit = self.unexpected_exit().map(|exit| self.failure(&format!("unclean shutdown: {exit}")));
        let Self { server, workspace, started, .. } = self;

        server.stop().await;
        drop(workspace);

        let seconds = BootClock.now().since(started).as_secs_f64();

        if exit.is_none() {
            let text = "all nodes drained and exited with code 0; NATS stopped and temporary files removed";
            print(&format!("{seconds:>6.1} s  {text}"));
        }

        exit.map_or(Ok(seconds), Err)
    }
}

/// Whether an environment variable is a nats-ring setting. These are removed, so that the demo's nodes always run with
/// default settings.
fn is_setting(name: &std::ffi::OsString) -> bool {
    name.to_string_lossy().starts_with("NATS_RING_")
}
