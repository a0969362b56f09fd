//! Startup, main loop and shutdown of `nats-ring dev`.
//!
//! The loop (`Dev::event_loop`) handles signals, key presses, control requests and node events. It shows the live view,
//! or prints one line per event.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::OptionFuture;
use serde_json::Value;
use tokio::time::{MissedTickBehavior, interval};

use super::args::RunArgs;
use super::cleanup::CleanupProcess;
use super::control::{self, ControlRequest, ControlServer};
use super::fleet::{Fleet, FleetConfig, FleetError};
use super::hints;
use super::nats_server::{self, PrivateServer, is_free};
use super::node::{DevNode, DevNodeState};
use super::pending::{CompleteWhen, PendingCommand};
use super::process::{LaunchConfig, NodeEvent};
use super::protocol::{self, ControlCommand, NodeOperation};
use super::ring_state::{MergedRingState, PolledStatuses};
use super::screen::{KeyAction, Screen};
use super::site::DevSite;
use super::status;
use super::stream::{ConsumedStream, flag_values};
use super::view::ViewState;
use super::workspace::{DevWorkspace, print};
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::BUILD_NOTICE;
use crate::cli::common::signals::Signals;
use crate::connect::{ConnectOptions, Connection};
use crate::types::{BootClock, Clock, NOT_EXECUTED, Time, parse_duration};

/// How often the view is redrawn and deadlines are checked.
const TICK: Duration = Duration::from_millis(200);
/// Time allowed for the initial nodes to become ready and serve all partitions. A `--wait` among their flags is added.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of commands awaiting a response.
const PENDING_MAX: usize = 64;
const ZONES_DEFAULT: u16 = 3;

/// State of a running `dev`.
struct Dev {
    ring: String,
    /// Whether the nodes are stateful sidecars.
    is_stateful: bool,
    nats: String,
    logs: String,
    fleet: Fleet,
    ring_state: MergedRingState,
    control: ControlServer,
    /// `None` with `--nats`.
    server: Option<PrivateServer>,
    site: Option<DevSite>,
    /// `None` if events are printed as lines.
    screen: Option<Screen>,
    pending: Vec<PendingCommand>,
    started: Time,
    start_timeout: Duration,
    /// Whether the initial nodes have all been ready, with every partition served.
    startup_complete: bool,
    /// Index of the node that key presses apply to.
    selected: usize,
    /// Whether the live view shows only the suggested commands.
    hints_only: bool,
}

/// Runs `dev` until the user stops it or a fatal error occurs.
pub(super) async fn run(args: RunArgs) -> Result<(), CliError> {
    let mut signals = Signals::listen()?;
    let plain = args.plain || !Screen::is_available();

    check_ports(&args)?;
    let (workspace, cleanup) = DevWorkspace::open(args.logs.clone())?;
    let mut dev = tokio::select! {
        dev = prepare_dev(&args, &workspace, cleanup) => dev?,
        _ = signals.next() => return Ok(()),
    };

    if !plain {
        let screen =
            Screen::open().map_err(|error| CliError::internal("cannot open the live view (try --plain)", error))?;
        dev.screen = Some(screen);
    }

    let result = match dev.start_nodes(args.nodes) {
        Ok(()) => dev.event_loop(&mut signals).await,
        Err(failure) => Err(failure),
    };

    dev.shut_down(&mut signals).await;

    if workspace.keeps_logs {
        print(&format!("ring stopped; logs are in {}", workspace.logs.display()));
    } else {
        print("ring stopped");
    }

    result
}

fn check_ports(args: &RunArgs) -> Result<(), CliError> {
    let first = args.http_from;
    let mut ports = (0..args.nodes).filter_map(|index| first.checked_add(index));
    let Some(used_port) = ports.find(|port| first != 0 && !is_free(*port)) else { return Ok(()) };

    let message = format!(
        "port {used_port} is in use: stop the process that uses it, or choose other ports, such as --http-from 18081"
    );

    Err(CliError::new(Code::Http, message))
}

/// Starts or connects to NATS, and subscribes to control commands. Starts no nodes.
async fn prepare_dev(args: &RunArgs, workspace: &DevWorkspace, mut cleanup: CleanupProcess) -> Result<Dev, CliError> {
    let worker_command = args.worker_command()?;
    let is_stateful = worker_command.is_some();
    let flags = args.flags();
    if let Some(flag) = flags.iter().find(|flag| flag.starts_with("--http-")) {
        let message =
            format!("dev does not support {flag}, because it monitors its nodes over plain HTTP: remove the flag");
        return Err(CliError::new(Code::Usage, message));
    }

    let site = match &args.site {
        Some(directory) => Some(DevSite::start(directory, args.site_port).await?),
        None => None,
    };

    let (ring, external_options) = control::target(&args.target)?;
    let (server, options) = if args.target.nats.is_some() {
        (None, external_options)
    } else {
        let binary = nats_server::find().await?;
        let port = nats_server::choose_port(args.nats_port)?;
        if port != args.nats_port {
            let requested = args.nats_port;
            print(&format!("port {requested} is in use; starting NATS on port {port} instead"));
        }

        let server = workspace.start_server(&binary, port, &mut cleanup).await?;
        print(&format!("NATS {} on {} (pid {}, {})", binary.version, server.url, server.pid, binary.program.display()));

        let options = ConnectOptions::new([server.url.clone()]);
        (Some(server), options)
    };

    let nats = options.servers_without_users();
    let connection = Connection::open(&options).await?;

    if server.is_some()
        && let Some(stream) = ConsumedStream::of(&flags)
    {
        stream.create(&connection).await?;
    }

    let control = ControlServer::open(connection, &ring).await?;
    let env_to_remove = DevWorkspace::env_to_remove(server.is_some());

    let start_timeout = start_timeout(&flags);
    let launch = LaunchConfig {
        program: workspace.program.clone(),
        nats: options.servers.join(","),
        ring: ring.clone(),
        env_to_remove,
        flags,
        worker_command,
    };

    let zones = args.zones.unwrap_or_else(|| args.nodes.min(ZONES_DEFAULT));
    let config = FleetConfig { launch, zones: zones.into(), http_from: args.http_from, logs: workspace.logs.clone() };
    Ok(Dev {
        ring,
        is_stateful,
        nats,
        logs: workspace.logs.display().to_string(),
        fleet: Fleet::new(config, cleanup),
        ring_state: MergedRingState::default(),
        control,
        server,
        site,
        screen: None,
        pending: Vec::new(),
        started: BootClock.now(),
        start_timeout,
        startup_complete: false,
        selected: 0,
        hints_only: false,
    })
}

/// A node that is given longer to wait for its worker must not be cut short by `dev`.
fn start_timeout(flags: &[String]) -> Duration {
    let wait = flag_values(flags, "--wait").pop().and_then(|text| parse_duration(text).ok());

    START_TIMEOUT.saturating_add(wait.unwrap_or_default())
}

impl Dev {
    fn uptime(&self) -> Duration {
        BootClock.now().since(self.started)
    }

    fn log(&mut self, text: String) {
        if self.screen.is_none() {
            print(&format!("{:>7.1} s  {text}", self.uptime().as_secs_f64()));
        }

        self.ring_state.record_event(self.uptime(), text);
    }

    fn start_nodes(&mut self, count: u16) -> Result<(), CliError> {
        for _ in 0..count {
            let (_, line) = self.fleet.add(None).map_err(|error| CliError::new(Code::Internal, error.to_string()))?;
            self.log(line);
        }

        Ok(())
    }

    async fn event_loop(&mut self, signals: &mut Signals) -> Result<(), CliError> {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                _ = signals.next() => return Ok(()),
                Some(event) = self.fleet.next() => self.handle_event(event),
                request = self.control.next() => self.handle_request(request).await,
                Some(action) = OptionFuture::from(self.screen.as_mut().map(Screen::next)) => {
                    if action == KeyAction::Quit {
                        return Ok(());
                    }
                    self.handle_key_action(action);
                    self.draw()?;
                }
                Some(reason) = OptionFuture::from(self.server.as_mut().map(PrivateServer::wait_for_exit)) => {
                    return Err(CliError::new(Code::Nats, reason));
                }
                _ = ticks.tick() => self.draw()?,
            }

            self.update_site();
            self.check_start()?;
            self.complete_pending().await;
        }
    }

    fn handle_event(&mut self, event: NodeEvent) {
        let mut lines = self.fleet.handle_event(event);
        let members = self.fleet.members.iter();
        let running = members.filter(|member| {
            member.process.is_some() && !matches!(member.state, DevNodeState::Frozen | DevNodeState::Unresponsive)
        });

        let statuses: PolledStatuses<'_> =
            running.map(|member| (member.name.as_str(), member.polled.as_ref())).collect();
        lines.extend(self.ring_state.update(&statuses, BootClock.now()));
        lines.into_iter().for_each(|line| self.log(line));
    }

    fn update_site(&self) {
        let Some(site) = &self.site else { return };

        let is_running = |member: &&DevNode| member.process.is_some() && member.state != DevNodeState::Frozen;
        let running = self.fleet.members.iter().filter(is_running);

        site.set_nodes(running.filter_map(|member| member.address).collect());
    }

    /// The hints for a stateful ring suggest killing a node, which must not take the only copy of a state with it.
    fn survives_a_kill(&self) -> bool {
        let members = &self.fleet.members;
        let mut statuses = members.iter().filter_map(|member| member.polled.as_ref());

        !self.is_stateful || statuses.all(|status| status.is_replicated(members.len()))
    }

    /// Tracks startup: fails if a node exits unexpectedly, or time runs out, before all nodes are first ready.
    fn check_start(&mut self) -> Result<(), CliError> {
        if self.startup_complete {
            return Ok(());
        }

        let members = &self.fleet.members;
        if let Some(failed) = members.iter().find(|member| member.failed) {
            let reason = failed.state.detail().unwrap_or_default();
            return Err(CliError::new(Code::Internal, format!("{} did not start ({reason})", failed.name)));
        }

        let is_ready = members.iter().all(|member| member.state == DevNodeState::Ready);

        if is_ready && self.ring_state.is_complete() && self.survives_a_kill() {
            self.startup_complete = true;
            self.print_hints();
        } else if self.uptime() > self.start_timeout {
            let states: Vec<String> =
                members.iter().map(|member| format!("{} {}", member.name, member.state.label())).collect();
            let message = format!(
                "the ring was not ready within {:?}: {}; see {}",
                self.start_timeout,
                states.join(", "),
                self.logs
            );
            return Err(CliError::new(Code::Internal, message));
        }

        Ok(())
    }

    fn print_hints(&mut self) {
        if self.screen.is_some() {
            return;
        }

        print(&format!("\nRing '{}' is ready, with NATS on {}. Logs: {}\n", self.ring, self.nats, self.logs));

        if let Some(site) = &self.site {
            print(&format!("Open your page: {}", site.url));
        }

        self.ui_url().into_iter().for_each(|url| print(&format!("See it in a browser: {url}\n")));
        print("Try these in another terminal, in this directory:");
        self.hints().iter().for_each(|line| print(&format!("  {line}")));

        if let Some(notice) = BUILD_NOTICE {
            print(&format!("\n{notice}"));
        }

        print("\nPress Ctrl-C to stop the ring.\n");
    }

    /// The web UI of the first running node.
    fn ui_url(&self) -> Option<String> {
        let address = self.fleet.members.iter().find_map(|member| member.process.as_ref().and(member.address))?;
        Some(format!("http://localhost:{}/ui", address.port()))
    }

    /// Example commands to try in another terminal.
    fn hints(&self) -> Vec<String> {
        let address = |member: &DevNode| member.process.as_ref().and(member.address);
        let nodes: Vec<(&str, SocketAddr)> =
            self.fleet.members.iter().filter_map(|member| Some((member.name.as_str(), address(member)?))).collect();
        let nats_cli = find_nats_cli();
        let program = std::env::args().next().unwrap_or_else(|| "nats-ring".to_owned());

        let context =
            hints::HintContext { ring: &self.ring, nats: &self.nats, program: &program, nats_cli, nodes: &nodes };

        if self.is_stateful { hints::state_lines(&context) } else { hints::lines(&context) }
    }

    fn draw(&mut self) -> Result<(), CliError> {
        let uptime = self.uptime();
        let hints = self.hints();
        let site_url = self.site.as_ref().map(|site| site.url.clone());
        let browser_url = site_url.or_else(|| self.ui_url());
        let Some(screen) = &mut self.screen else { return Ok(()) };

        let seconds = uptime.as_secs_f64();
        let title = format!(" nats-ring dev · ring {} · NATS {} · {:.0} s", self.ring, self.nats, seconds);
        let view = ViewState {
            title,
            notice: BUILD_NOTICE,
            members: &self.fleet.members,
            ring_state: &self.ring_state,
            selected: self.selected,
            hints_only: self.hints_only,
            hints: &hints,
            browser_url,
        };

        screen.draw(&view).map_err(|error| CliError::internal("cannot draw the live view", error))
    }

    fn handle_key_action(&mut self, action: KeyAction) {
        let count = self.fleet.members.len();
        let command = match action {
            KeyAction::Up => return self.selected = self.selected.saturating_sub(1),
            KeyAction::Down => return self.selected = (self.selected + 1).min(count.saturating_sub(1)),
            KeyAction::Select(index) => return self.selected = if index < count { index } else { self.selected },
            KeyAction::ToggleHints => return self.hints_only = !self.hints_only,
            KeyAction::Quit | KeyAction::Redraw => return,
            KeyAction::Add => ControlCommand::Add(None),
            KeyAction::OnNode(operation) => ControlCommand::OnNode(operation, self.selected_name()),
            KeyAction::FreezeOrThaw => {
                let frozen =
                    self.fleet.members.get(self.selected).is_some_and(|member| member.state == DevNodeState::Frozen);
                ControlCommand::OnNode(
                    if frozen { NodeOperation::Thaw } else { NodeOperation::Freeze },
                    self.selected_name(),
                )
            }
        };

        if let Err(error) = self.execute(command, None) {
            self.log(error.to_string());
        }
    }

    fn selected_name(&self) -> String {
        self.fleet.members.get(self.selected).map_or_else(String::new, |member| member.name.clone())
    }

    async fn handle_request(&mut self, request: ControlRequest) {
        let ControlRequest { command, reply } = request;
        let response = match command {
            Err(reason) => protocol::error_response("bad_request", &reason),
            Ok(ControlCommand::Status) => self.status(),
            Ok(_) if self.pending.len() >= PENDING_MAX => {
                let message = format!("too many commands are pending; {NOT_EXECUTED}: retry later");
                protocol::error_response("overloaded", &message)
            }
            Ok(command) => match self.execute(command, reply.clone()) {
                Ok(()) => return,
                Err(error) => protocol::error_response(error.code(), &error.to_string()),
            },
        };

        self.control.respond(reply, &response).await;
    }

    /// Executes a command and, if it has a reply subject, queues it for a response once it takes effect.
    fn execute(&mut self, command: ControlCommand, reply: Option<String>) -> Result<(), FleetError> {
        let (index, line, until) = match command {
            ControlCommand::Status => return Ok(()),
            ControlCommand::Add(name) => {
                let (index, line) = self.fleet.add(name)?;
                (index, line, CompleteWhen::Ready)
            }
            ControlCommand::OnNode(operation, node) => {
                let index = self.fleet.find(&node)?;
                let (line, until) = match operation {
                    NodeOperation::Stop => (self.fleet.stop(index)?, CompleteWhen::Exited),
                    NodeOperation::Kill => (self.fleet.kill(index)?, CompleteWhen::Exited),
                    NodeOperation::Restart => (self.fleet.restart(index)?, CompleteWhen::Ready),
                    NodeOperation::Freeze => (self.fleet.freeze(index)?, CompleteWhen::Immediately),
                    NodeOperation::Thaw => (self.fleet.thaw(index)?, CompleteWhen::Immediately),
                };

                (index, line, until)
            }
        };

        let member = &self.fleet.members[index];

        // A restart completes with the node's next process, not the one that is still stopping.
        let incarnation = member.incarnation + u64::from(member.restart_pending);
        let pending = PendingCommand { reply, node: member.name.clone(), incarnation, until, started: BootClock.now() };
        self.log(line);

        if pending.reply.is_some() {
            self.pending.push(pending);
        }

        Ok(())
    }

    /// Responds to the pending commands that have succeeded, failed or timed out.
    async fn complete_pending(&mut self) {
        let now = BootClock.now();
        let mut still_pending = Vec::new();
        for pending in std::mem::take(&mut self.pending) {
            match pending.outcome(&self.fleet.members, now) {
                Some(response) => self.control.respond(pending.reply, &response).await,
                None => still_pending.push(pending),
            }
        }

        self.pending = still_pending;
    }

    fn status(&self) -> Value {
        status::json(&self.ring, &self.nats, self.uptime(), &self.fleet.members, &self.ring_state)
    }

    /// Drains the nodes, then stops NATS. A further signal kills the nodes without waiting for the drain.
    async fn shut_down(mut self, signals: &mut Signals) {
        // Restore the terminal first, so that the remaining output stays visible.
        drop(self.screen.take());

        if self.fleet.any_running() {
            print("draining and stopping the nodes …");
        }

        let started = self.started;
        let report = |line: String| print(&format!("{:>7.1} s  {line}", BootClock.now().since(started).as_secs_f64()));
        let force_kill = signals.next();

        self.fleet.shut_down(force_kill, report).await;

        if let Some(server) = self.server.take() {
            server.stop().await;
        }
    }
}

/// The command that runs the `nats` CLI, if it is on PATH or installed in this checkout.
fn find_nats_cli() -> Option<&'static str> {
    const INSTALLED: &str = "nats/.bin/nats";

    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|folder| folder.join("nats").is_file()) {
        return Some("nats");
    }

    std::path::Path::new(INSTALLED).is_file().then_some(INSTALLED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_get_the_time_that_they_may_wait_for_their_workers() {
        let seconds = |flags: &str| start_timeout(&Vec::from_iter(flags.split(' ').map(str::to_owned))).as_secs();

        assert_eq!(["--lease 1s", "--wait 2m", "--wait=90s"].map(seconds), [60, 180, 150]);
    }
}
