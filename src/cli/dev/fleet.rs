//! Manages the node processes of `dev` and `demo`.
//!
//! Commands and [`NodeEvent`]s update the members' state, and return lines describing what happened.
//!
//! Commands address a node by its index in `Fleet::members`, which never changes: a node that exits stays in the list,
//! so that it can be restarted. Start at `Fleet::add` and `Fleet::handle_event`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::mpsc;

use super::cleanup::CleanupProcess;
use super::logs;
use super::nats_server::is_free;
use super::node::{DevNode, DevNodeState};
use super::process::{DevNodeProcess, LaunchConfig, NodeEvent, NodeEventKind, NodeEventSender};
use super::stream::flag_values;
use crate::cli::common::http_client::NodeHttpClient;
use crate::state::StateSettings;
use crate::types::{BootClock, Clock, CollectByInsertion, NodeName, parse_duration};

/// Timeout for each HTTP request that polls a node.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of events queued for the main loop.
const EVENTS_MAX: usize = 256;
/// Maximum number of nodes, including those that have exited. Limits the load on the machine.
const MEMBERS_MAX: usize = 64;
/// Time allowed at shutdown for all nodes to drain, after their job grace. `KILL_TIMEOUT` is the further wait for
/// killed nodes to exit.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Reason why a command was rejected or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum FleetError {
    #[error("there is no node '{name}'; known nodes: {known}")]
    NoSuchNode { name: String, known: String },
    #[error("node '{0}' is not running: start it with 'restart'")]
    NotRunning(String),
    #[error("node '{0}' already exists: choose another name, or use 'restart'")]
    Exists(String),
    #[error("{0}")]
    BadName(String),
    #[error("cannot add a node: dev runs at most {MEMBERS_MAX}")]
    Full,
    #[error("cannot start node '{node}': {reason}")]
    NotStarted { node: String, reason: String },
}

impl FleetError {
    /// The `code` of the error response that `dev` sends for this error.
    pub(super) fn code(&self) -> &'static str {
        match self {
            Self::NoSuchNode { .. } => "not_found",
            Self::NotRunning(_) | Self::Exists(_) | Self::BadName(_) | Self::Full => "bad_request",
            Self::NotStarted { .. } => "internal",
        }
    }
}

/// All nodes, including those that have exited.
pub(super) struct Fleet {
    pub(super) members: Vec<DevNode>,
    config: FleetConfig,
    http: NodeHttpClient,
    event_sender: mpsc::Sender<NodeEvent>,
    events: mpsc::Receiver<NodeEvent>,
    cleanup: CleanupProcess,
}

/// Settings shared by all nodes.
pub(super) struct FleetConfig {
    pub(super) launch: LaunchConfig,
    pub(super) zones: usize,
    /// Lowest HTTP port to assign; 0 lets each node pick a free port.
    pub(super) http_from: u16,
    pub(super) logs: PathBuf,
}

impl Fleet {
    pub(super) fn new(config: FleetConfig, cleanup: CleanupProcess) -> Self {
        let (event_sender, events) = mpsc::channel(EVENTS_MAX);
        Self { members: Vec::new(), config, http: NodeHttpClient::new(POLL_TIMEOUT), event_sender, events, cleanup }
    }

    /// Starts a new node. Returns its index and an event line.
    pub(super) fn add(&mut self, name: Option<String>) -> Result<(usize, String), FleetError> {
        if self.members.len() >= MEMBERS_MAX {
            return Err(FleetError::Full);
        }

        let name = name.unwrap_or_else(|| self.next_name());
        NodeName::new(&name).map_err(|error| FleetError::BadName(error.to_string()))?;

        if self.members.iter().any(|member| member.name == name) {
            return Err(FleetError::Exists(name));
        }

        let log = self.config.logs.join(format!("{name}.log"));
        self.members.push(DevNode::new(name, self.next_zone(), self.next_port(), log));

        let index = self.members.len() - 1;
        let spawned = self.spawn_node(index);
        if spawned.is_err() {
            self.members.pop();
        }

        spawned.map(|line| (index, line))
    }

    /// Sends SIGTERM, which drains the node, and SIGCONT in case it is frozen.
    pub(super) fn stop(&mut self, index: usize) -> Result<String, FleetError> {
        self.signal(index, &[Signal::TERM, Signal::CONT])?;
        let member = &mut self.members[index];
        member.on_drain_requested();

        Ok(format!("{} stopping (SIGTERM): handing off its partitions", member.name))
    }

    /// Sends SIGKILL.
    pub(super) fn kill(&mut self, index: usize) -> Result<String, FleetError> {
        self.signal(index, &[Signal::KILL])?;
        let member = &mut self.members[index];
        member.on_kill_requested();

        Ok(format!("{} killed (kill -9): other nodes take over when its lease expires", member.name))
    }

    /// Starts the node again, stopping it first if it is running.
    pub(super) fn restart(&mut self, index: usize) -> Result<String, FleetError> {
        if self.members[index].process.is_none() {
            return self.spawn_node(index);
        }

        let line = self.stop(index)?;
        self.members[index].restart_pending = true;
        Ok(line)
    }

    /// Sends SIGSTOP.
    pub(super) fn freeze(&mut self, index: usize) -> Result<String, FleetError> {
        self.signal(index, &[Signal::STOP])?;
        let member = &mut self.members[index];
        member.state = DevNodeState::Frozen;

        Ok(format!("{} frozen (SIGSTOP)", member.name))
    }

    /// Sends SIGCONT.
    pub(super) fn thaw(&mut self, index: usize) -> Result<String, FleetError> {
        self.signal(index, &[Signal::CONT])?;
        let member = &mut self.members[index];
        if member.state == DevNodeState::Frozen {
            // The next successful poll sets the actual state.
            member.state = DevNodeState::Unresponsive;
        }

        Ok(format!("{} thawed (SIGCONT)", member.name))
    }

    pub(super) fn find(&self, name: &str) -> Result<usize, FleetError> {
        self.members.iter().position(|member| member.name == name).ok_or_else(|| {
            let known: Vec<&str> = self.members.iter().map(|member| member.name.as_str()).collect();
            FleetError::NoSuchNode { name: name.to_owned(), known: known.join(", ") }
        })
    }

    fn signal(&self, index: usize, signals: &[Signal]) -> Result<(), FleetError> {
        let member = &self.members[index];
        let process = member.process.as_ref().ok_or_else(|| FleetError::NotRunning(member.name.clone()))?;
        signals.iter().for_each(|signal| process.signal(*signal));

        Ok(())
    }

    fn spawn_node(&mut self, index: usize) -> Result<String, FleetError> {
        let member = &mut self.members[index];
        member.incarnation += 1;

        let sender = NodeEventSender {
            node: member.name.clone(),
            incarnation: member.incarnation,
            events: self.event_sender.clone(),
        };

        let process = DevNodeProcess::spawn(
            &self.config.launch,
            &member.zone,
            member.port,
            &member.log,
            self.http.clone(),
            sender,
        );
        let process =
            process.map_err(|error| FleetError::NotStarted { node: member.name.clone(), reason: error.to_string() })?;
        self.cleanup.register_node(process.pid);

        Ok(member.on_started(process, BootClock.now()))
    }

    /// Returns the next node event. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<NodeEvent> {
        self.events.recv().await
    }

    /// Applies an event and returns lines describing it. Events from a node's earlier processes are ignored.
    pub(super) fn handle_event(&mut self, event: NodeEvent) -> Vec<String> {
        let Some(index) =
            self.members.iter().position(|member| member.name == event.node && member.incarnation == event.incarnation)
        else {
            return Vec::new();
        };

        let member = &mut self.members[index];
        if let (NodeEventKind::Exited(_), Some(process)) = (&event.kind, &member.process) {
            self.cleanup.unregister(process.pid);
        }

        let log = member.log.clone();
        let mut lines: Vec<String> =
            member.handle_event(event.kind, || logs::last_line(&log), BootClock.now()).into_iter().collect();

        if member.process.is_none() && member.restart_pending {
            member.restart_pending = false;
            lines.push(self.spawn_node(index).unwrap_or_else(|error| error.to_string()));
        }

        lines
    }

    /// Whether any process still runs.
    pub(super) fn any_running(&self) -> bool {
        self.members.iter().any(|member| member.process.is_some())
    }

    /// Drains all nodes, then kills any that remain after the timeout or once `force_kill` completes. Passes event
    /// lines to `report`.
    pub(super) async fn shut_down(&mut self, force_kill: impl Future, mut report: impl FnMut(String)) {
        for index in 0..self.members.len() {
            self.members[index].restart_pending = false;
            let _ = self.stop(index);
        }

        let timeout = DRAIN_TIMEOUT.saturating_add(self.job_grace());

        tokio::select! {
            _ = tokio::time::timeout(timeout, self.wait_until_all_exited(&mut report)) => {}
            _ = force_kill => {}
        }

        for index in 0..self.members.len() {
            if self.kill(index).is_ok() {
                report(format!("{} did not drain in time and was killed", self.members[index].name));
            }
        }

        let _ = tokio::time::timeout(KILL_TIMEOUT, self.wait_until_all_exited(&mut report)).await;
    }

    fn job_grace(&self) -> Duration {
        let flags = &self.config.launch.flags;
        let given = flag_values(flags, "--job-grace").pop().and_then(|text| parse_duration(text).ok());
        let has_workers = self.config.launch.worker_command.is_some();

        given.unwrap_or(if has_workers { StateSettings::default().job_grace } else { Duration::ZERO })
    }

    async fn wait_until_all_exited(&mut self, report: &mut impl FnMut(String)) {
        while self.any_running() {
            let Some(event) = self.next().await else { return };
            self.handle_event(event).into_iter().for_each(&mut *report);
        }
    }

    fn next_name(&self) -> String {
        let is_unused = |name: &String| self.members.iter().all(|member| member.name != *name);
        (1..).map(|number: usize| format!("node-{number}")).find(is_unused).unwrap_or_default()
    }

    /// The first zone with the fewest running nodes.
    fn next_zone(&self) -> String {
        let mut nodes_per_zone: BTreeMap<String, usize> =
            zone_names(self.config.zones).map(|zone| (zone, 0)).collect_by_insertion();
        for member in self.members.iter().filter(|member| !matches!(member.state, DevNodeState::Exited(_))) {
            *nodes_per_zone.entry(member.zone.clone()).or_default() += 1;
        }

        nodes_per_zone.into_iter().min_by_key(|(_, nodes)| *nodes).map(|(zone, _)| zone).unwrap_or_default()
    }

    /// The first free port from `http_from` that no node has been assigned, or 0 to let the node pick one.
    fn next_port(&self) -> u16 {
        if self.config.http_from == 0 {
            return 0;
        }

        let is_assigned = |port: u16| self.members.iter().any(|member| member.port == port);
        (self.config.http_from..u16::MAX).find(|port| !is_assigned(*port) && is_free(*port)).unwrap_or(0)
    }
}

/// `a`, `b`, `c` …
fn zone_names(count: usize) -> impl Iterator<Item = String> {
    ('a'..='z').take(count).map(String::from)
}
