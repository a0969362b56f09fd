//! The environment of a round: the NATS servers, the nodes of its rings, and a proxy on each link.
//!
//! Applies faults and planned changes. Tracks the running processes, unexpected exits, and the intervals in which a
//! fault could explain a node's eviction.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::sync::Notify;

use crate::checker::ownership::Eviction;
use crate::clients::Endpoints;
use crate::common::cli::selected_program;
use crate::common::cluster::{Cluster, ServerSet};
use crate::common::http::Http;
use crate::common::node::NodeProcess;
use crate::common::proxy::{Link, MBIT, Proxy};
use crate::disks::Disks;
use crate::exhaustion;
use crate::failing_disks;
use crate::faulty_node::{self, Hooks};
use crate::history::{Clock, Moment, nanos};
use crate::large_values;
use crate::rings::{Rings, SETTLE_LIMIT, is_writer};
use crate::schedule::outages::Act;
use crate::schedule::{CLIENT_LINKS, Direction, Fault, Kind, LEASE, Planned, Stress, StressKind, Topology};
use crate::servers::Servers;

/// How long all nodes may report ready while one of them cannot execute a write.
const READY_BUT_FAILING_LIMIT: Duration = Duration::from_secs(15);
/// Number of keys written through each node to show that it serves. They are spread over all owners.
const PROBE_KEYS: usize = 16;
/// Time allowed for a node to drain. The node's own limit is 60 s.
const LEAVE_LIMIT: Duration = Duration::from_secs(75);
/// Time that a node has to drain during an outage, where no other may be left to take over. It is then killed.
const GRACE: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// Latency added in each direction on a slow link.
const SLOWER: Duration = Duration::from_millis(60);
/// Expected exit codes of a draining node: the drain completed, or it timed out.
const LEFT: [i32; 2] = [0, 8];

/// An interval in which a fault may cause the given nodes to lose their leases.
struct Reason {
    nodes: Vec<String>,
    /// Set for faults between servers, which can isolate any node from the stream leader without breaking its
    /// connection.
    any: bool,
    from: Moment,
    to: Moment,
}

/// The servers, nodes and links of a round.
pub struct Environment {
    pub cluster: Cluster<Servers>,
    /// The nodes that should be running, each with a proxy to every server.
    members: BTreeMap<String, Vec<Proxy>>,
    /// The draining nodes, which have been taken out of the cluster.
    leaving: Vec<NodeProcess>,
    /// Every node that was ever drained. These names are not reused.
    asked_to_leave: Vec<String>,
    clients: Vec<Vec<Proxy>>,
    /// The HTTP connections that the current stress holds open.
    held_connections: Vec<TcpStream>,
    /// The proxies of the node with misbehaving hooks that the current stress has started.
    faulty_links: Option<Vec<Proxy>>,
    /// While `max_payload` is lowered, and until they are restarted: the nodes that have started under it.
    started_under_low_limit: Option<Vec<String>>,
    pub disks: Disks,
    /// Signals the clients that a copy was taken, which will lack what they write next.
    pub copied: Arc<Notify>,
    pub endpoints: Endpoints,
    pub rings: Rings,
    logs: PathBuf,
    clock: Clock,
    reasons: Vec<Reason>,
    pub wrong: Vec<String>,
}

impl Environment {
    /// Starts the servers.
    pub async fn start(topology: Topology, rings: Rings, logs: &Path, clock: Clock) -> Self {
        std::fs::create_dir_all(logs).unwrap();
        let mut servers = Servers::start(topology, logs).await;
        let mut clients = Vec::new();

        for _ in 0..CLIENT_LINKS {
            clients.push(servers.proxies().await);
        }

        let members = BTreeMap::new();
        let leaving = Vec::new();
        let reasons = Vec::new();
        let wrong = Vec::new();
        let logs = logs.to_owned();
        let endpoints = Endpoints::default();

        Self {
            cluster: Cluster::new(servers, []).with_server_killed_first(),
            members,
            leaving,
            asked_to_leave: Vec::new(),
            clients,
            held_connections: Vec::new(),
            faulty_links: None,
            started_under_low_limit: None,
            disks: Disks::new(),
            copied: Arc::default(),
            endpoints,
            rings,
            logs,
            clock,
            reasons,
            wrong,
        }
    }

    /// Starts the initial nodes, and waits until they serve.
    pub async fn start_nodes(&mut self, names: &[String]) {
        for name in names {
            self.join(name).await;
        }

        self.wait_settled().await;
    }

    /// The server URLs for each plain NATS client connection.
    pub fn client_urls(&self) -> Vec<String> {
        self.clients.iter().map(|links| urls(links)).collect()
    }

    /// The names of all nodes that should be running.
    pub fn names(&self) -> String {
        self.members.keys().cloned().collect::<Vec<_>>().join(" ")
    }

    /// Starts a node with this name, behind its own proxies.
    async fn join(&mut self, name: &str) {
        let links = self.cluster.server.proxies().await;
        let command = self.rings.command(name, &urls(&links), &self.disks.of(name));

        let process = NodeProcess::spawn_logging(name, command, Some(&self.logs.join(format!("{name}.log"))));
        self.cluster.add(process);
        self.members.insert(name.to_owned(), links);
        self.started_under_low_limit.iter_mut().for_each(|names| names.push(name.to_owned()));
    }

    /// A node keeps the value limit that it has started with, so the manual says to restart it after a raise. The other
    /// nodes must notice the raise by themselves.
    pub async fn recover_from_low_limit(&mut self) {
        let Some(started) = self.started_under_low_limit.take() else { return };

        for name in started.iter().filter(|name| !is_writer(name)) {
            self.wait_settled().await;

            self.cluster.node(name).sigterm();
            self.cluster.node(name).wait_exit(LEAVE_LIMIT).await;
            self.join(name).await;

            self.wait_settled().await;
        }

        self.wrong.extend(large_values::wait_until_accepted(&self.endpoints).await);
    }

    /// Publishes the nodes' current HTTP addresses to the clients. A node that is not listening yet is added by a later
    /// call.
    pub fn open_doors(&self) {
        let nodes = self.members.keys().filter(|name| !is_writer(name));
        let endpoints: Vec<_> = nodes
            .filter_map(|name| Some((name.clone(), format!("http://{}", self.cluster.node(name).known_address()?))))
            .collect();

        if !endpoints.is_empty() {
            *self.endpoints.write().unwrap() = endpoints;
        }
    }

    /// Injects the fault, and records the interval in which it may cause evictions.
    pub async fn inject(&mut self, fault: &Fault, lasts: Duration) {
        let now = self.clock.now();
        let any = matches!(fault.kind, Kind::RoutesCut | Kind::RoutesStalled);
        let kills =
            matches!(fault.kind, Kind::KillNode | Kind::KillNodeForGood | Kind::KillTwoNodes | Kind::SlowThenLost);

        // A killed node is evicted only once JetStream responds, which can take a while. A surviving node can renew its
        // lease by then.
        let later = if kills { SETTLE_LIMIT } else { LEASE * 2 };
        let to = now + nanos(lasts + fault.round_trip + later);
        self.reasons.push(Reason { nodes: fault.nodes.clone(), any, from: now, to });

        match fault.kind {
            Kind::KillNode | Kind::KillNodeForGood | Kind::KillTwoNodes => {
                fault.nodes.iter().for_each(|name| self.cluster.node(name).kill9());
            }
            Kind::Freeze => fault.nodes.iter().for_each(|name| self.cluster.node(name).sigstop()),
            Kind::LinkCut => self.set_links(fault, Link::Cut),
            Kind::LinkStalled | Kind::LongStall => self.set_links(fault, Link::Stalled),
            Kind::LinkSwallows | Kind::CutOffFromTwo => self.set_links(fault, Link::Swallowing),
            Kind::LinkSlow => self.set_links(fault, Link::Slow(SLOWER)),
            Kind::LinkDistant | Kind::SlowThenLost => {
                let directions = if fault.direction == Direction::Both { 2 } else { 1 };
                self.set_links(fault, Link::Slow(fault.round_trip / directions));
            }
            Kind::LinkThrottled => {
                let to_server = (fault.direction != Direction::FromServer).then_some(20 * MBIT);
                let to_client = (fault.direction != Direction::ToServer).then_some(20 * MBIT);
                self.members[&fault.nodes[0]].iter().for_each(|link| link.set_bandwidth_each(to_server, to_client));
            }
            Kind::Saturation => self.node_links().for_each(|link| link.set_bandwidth(Some(100 * MBIT))),
            Kind::ClientLink => self.set_client_links(fault.direction, Link::Stalled),
            Kind::KillServer => self.cluster.server.kill9(fault.server.unwrap_or(0)),
            Kind::KillLeader => {
                let leader = self.cluster.server.leader(&self.rings.buckets()[0]).await;
                self.cluster.server.kill9(leader.unwrap_or(0));
            }
            Kind::KillAllServers => self.cluster.server.kill_all(),
            Kind::RoutesCut => self.cluster.server.set_routes(fault.server.unwrap_or(0), Link::Cut),
            Kind::RoutesStalled => self.cluster.server.set_routes(fault.server.unwrap_or(0), Link::Swallowing),
            Kind::LinkLosesLarge => self.set_links(fault, Link::LosingLarge),
            Kind::OneRouteSilent => self.cluster.server.set_route_opposite(fault.server.unwrap_or(0), Link::Swallowing),
            Kind::OneRouteLosesLarge => {
                self.cluster.server.set_route_opposite(fault.server.unwrap_or(0), Link::LosingLarge)
            }
            Kind::HostVanishes => self.set_host(self.follower_from(fault.server.unwrap_or(0)).await, Link::Swallowing),
            // The round performs its script.
            Kind::Outage(_) => {}
        }
    }

    /// Performs one act of an outage. Returns the details that its script leaves open.
    pub async fn perform(&mut self, act: &Act) -> Option<String> {
        match act {
            Act::Kill(name) => self.if_running(name, NodeProcess::kill9),
            Act::Drain(name) => self.if_running(name, NodeProcess::sigterm),
            Act::Retire(name) => self.retire(name).await,
            Act::Copy(name) => {
                self.while_frozen(name, || self.disks.copy(name));
                self.copied.notify_waiters();
            }
            Act::Spoil(name, damage) => {
                self.wait_stopped(name).await;
                return Some(self.disks.spoil(name, *damage));
            }
            Act::FailDisk(name, fault) => {
                failing_disks::set(self.cluster.node(name), &self.disks.of(name), *fault, true)
            }
            Act::RepairDisk(name, fault) => {
                failing_disks::set(self.cluster.node(name), &self.disks.of(name), *fault, false);
            }
            Act::Start(name) => {
                self.wait_stopped(name).await;
                self.join(name).await;
            }
            Act::Wait(pause) => {
                let began = Instant::now();
                while let Some(left) = pause.checked_sub(began.elapsed()) {
                    // Clients must also reach a node that has returned alone.
                    self.open_doors();
                    tokio::time::sleep(left.min(LOOK_EVERY)).await;
                }
            }
        }

        None
    }

    async fn retire(&mut self, name: &str) {
        let mut command = tokio::process::Command::new(selected_program());
        command.args(["drain", name, "--for-good", "--platform", crate::stateful::RING]);
        command.args(["--nats", &self.cluster.server.urls()]).kill_on_drop(true);

        let output = tokio::time::timeout(self.rings.settle_limit(), command.output()).await.unwrap().unwrap();
        if !output.status.success() {
            self.wrong.push(format!("{name} cannot leave for good: {}", String::from_utf8_lossy(&output.stderr)));
        }

        self.wait_stopped(name).await;
        self.disks.erase(name);
    }

    fn if_running(&mut self, name: &str, stop: fn(&NodeProcess)) {
        match self.cluster.node(name).exit_status() {
            Some(status) => self.wrong.push(format!("{name} ended by itself: {status}")),
            None => stop(self.cluster.node(name)),
        }
    }

    /// Keeps a node from changing its files during `copy`, which then sees one instant, as a volume snapshot does.
    fn while_frozen(&self, name: &str, copy: impl FnOnce()) {
        let node = self.cluster.node(name);
        if !node.is_running() {
            return copy();
        }

        node.sigstop();
        copy();
        node.sigcont();
    }

    /// Copies the files of each node that has no old copy yet.
    pub fn archive_new_disks(&self) {
        for name in self.members.keys().filter(|name| !self.disks.is_archived(name)) {
            self.while_frozen(name, || self.disks.archive(name));
        }
    }

    async fn wait_stopped(&mut self, name: &str) {
        let node = self.cluster.node(name);
        let began = Instant::now();
        while node.is_running() && began.elapsed() < GRACE {
            tokio::time::sleep(LOOK_EVERY).await;
        }

        match node.exit_status().map(|status| status.code()) {
            None => node.kill9(),
            Some(Some(code)) if !LEFT.contains(&code) => self.wrong.push(format!("{name} stopped with code {code}")),
            Some(_) => {}
        }
    }

    /// The first server from `first` on that leads no ring's bucket.
    async fn follower_from(&self, first: usize) -> usize {
        let streams = self.rings.buckets();
        let leaders = join_all(streams.iter().map(|stream| self.cluster.server.leader(stream))).await;

        (first..).map(|server| server % 3).find(|server| !leaders.contains(&Some(*server))).unwrap()
    }

    fn set_host(&self, server: usize, link: Link) {
        self.cluster.server.set_routes(server, link);
        self.members.values().chain(&self.clients).for_each(|links| links[server].set(link));
    }

    /// Records a violation unless writes succeed through every node that the fault does not target.
    pub async fn check_recovered_during(&mut self, fault: &Fault) {
        if let Some(failure) = self.failed_write(&fault.nodes).await {
            self.wrong.push(format!("writes still fail after five leases of {:?}: {failure}", fault.kind));
        }
    }

    fn node_links(&self) -> impl Iterator<Item = &Proxy> {
        self.members.values().flatten()
    }

    /// Total number of bytes that the running nodes have sent to NATS.
    pub fn sent_bytes(&self) -> u64 {
        self.node_links().map(Proxy::bytes_to_server).sum()
    }

    /// Kills a node and deletes its files, and starts it again once it should have been replaced.
    async fn replace_machine(&mut self, name: &str) {
        self.members[name].iter().for_each(|link| link.set(Link::Stalled));
        self.cluster.node(name).kill9();
        self.disks.erase(name);

        tokio::time::sleep(LEASE * 2).await;
        self.join(name).await;
    }

    fn set_links(&self, fault: &Fault, link: Link) {
        let (to_server, to_client) = directed(fault.direction, link);
        for links in fault.nodes.iter().filter_map(|name| self.members.get(name)) {
            for (_, proxy) in links.iter().enumerate().filter(|(number, _)| fault.server != Some(*number)) {
                proxy.set_each(to_server, to_client);
            }
        }
    }

    fn set_client_links(&self, direction: Direction, link: Link) {
        let (to_server, to_client) = directed(direction, link);
        self.clients[0].iter().for_each(|proxy| proxy.set_each(to_server, to_client));
    }

    /// Ends the fault: restarts or resumes processes and restores links.
    pub async fn heal(&mut self, fault: &Fault) {
        match fault.kind {
            Kind::KillNode | Kind::KillTwoNodes => {
                for name in &fault.nodes {
                    self.join(name).await;
                }
            }
            Kind::KillNodeForGood => {
                for name in &fault.nodes {
                    if self.members.remove(name).is_some() {
                        drop(self.cluster.take(name));
                    }
                }

                if let Some(instead) = &fault.instead {
                    self.join(instead).await;
                }
            }
            Kind::Freeze => fault.nodes.iter().for_each(|name| self.cluster.node(name).sigcont()),
            Kind::SlowThenLost => self.replace_machine(&fault.nodes[0]).await,
            Kind::LinkThrottled | Kind::Saturation => self.node_links().for_each(|link| link.set_bandwidth(None)),
            Kind::ClientLink => self.set_client_links(Direction::Both, Link::Open),
            Kind::KillServer | Kind::KillLeader | Kind::KillAllServers => self.cluster.server.start_killed(),
            Kind::RoutesCut | Kind::RoutesStalled => {
                self.cluster.server.set_routes(fault.server.unwrap_or(0), Link::Open)
            }
            Kind::OneRouteSilent | Kind::OneRouteLosesLarge | Kind::HostVanishes => {
                (0..3).for_each(|server| self.set_host(server, Link::Open));
            }
            _ => self.set_links(&Fault { direction: Direction::Both, ..fault.clone() }, Link::Open),
        }
    }

    /// Applies a stress that is expected to last for the time `lasts`.
    pub async fn apply_stress(&mut self, Stress { kind, node }: &Stress, lasts: Duration) {
        match kind {
            StressKind::IdleConnections => {
                self.held_connections = exhaustion::idle_connections(self.cluster.node(node).address().await).await;
            }
            StressKind::StalledClients => {
                self.held_connections = exhaustion::stalled_clients(self.cluster.node(node).address().await).await;
            }
            #[cfg(target_os = "linux")]
            StressKind::DiskFull => exhaustion::set_disk_full(self.cluster.node(node), true),
            StressKind::PermissionRevoked => self.cluster.server.set_may_subscribe(node, false),
            StressKind::MaxPayloadLowered => {
                self.cluster.server.set_max_payload_lowered(true);
                self.started_under_low_limit = Some(Vec::new());
            }
            StressKind::FailingHooks => self.start_faulty_node(node, Hooks::Fail, lasts).await,
            StressKind::SlowHooks => self.start_faulty_node(node, Hooks::Slow, lasts).await,
        }
    }

    async fn start_faulty_node(&mut self, name: &str, hooks: Hooks, lasts: Duration) {
        let links = self.cluster.server.proxies().await;
        let command = faulty_node::command(name, &urls(&links), hooks, lasts + LEASE);
        let process = NodeProcess::spawn_logging(name, command, Some(&self.logs.join(format!("{name}.log"))));

        // Its hooks run only once it has joined, which the fault could otherwise prevent.
        tokio::time::sleep(LEASE / 2).await;
        self.cluster.add(process);
        self.faulty_links = Some(links);
    }

    /// Ends a stress. A node with misbehaving hooks drains.
    pub fn end_stress(&mut self, Stress { kind, node }: &Stress) {
        match kind {
            StressKind::IdleConnections | StressKind::StalledClients => self.held_connections.clear(),
            #[cfg(target_os = "linux")]
            StressKind::DiskFull => exhaustion::set_disk_full(self.cluster.node(node), false),
            StressKind::PermissionRevoked => self.cluster.server.set_may_subscribe(node, true),
            StressKind::MaxPayloadLowered => self.cluster.server.set_max_payload_lowered(false),
            StressKind::FailingHooks | StressKind::SlowHooks => {
                self.faulty_links.take().into_iter().for_each(|links| self.drain(node, links));
            }
        }
    }

    /// Starts a join or a drain without waiting for it to finish.
    pub async fn begin(&mut self, planned: &Planned) {
        match planned {
            Planned::Join(name) => self.join(name).await,
            Planned::Drain(name) => self.members.remove(name).into_iter().for_each(|links| self.drain(name, links)),
        }
    }

    fn drain(&mut self, name: &str, links: Vec<Proxy>) {
        let process = self.cluster.take(name);
        if let Some(status) = process.exit_status() {
            return self.wrong.push(format!("{} ended by itself: {status}", process.name));
        }

        process.sigterm();
        self.asked_to_leave.push(process.name.clone());
        self.leaving.push(process);

        // Keep the node's proxies alive until the round ends.
        self.clients.push(links);
    }

    /// Records each unexpected process exit as a violation, and restarts the process.
    pub async fn look_after(&mut self) {
        let exit = |name: &str| self.cluster.node(name).exit_status();
        let ended: Vec<_> = self.members.keys().filter_map(|name| Some((name.clone(), exit(name)?))).collect();
        for (name, status) in ended {
            self.wrong.push(format!("{name} ended by itself: {status}"));
            self.join(&name).await;
        }
    }

    /// Waits until every node with an HTTP port is ready and, in a cache, executes writes. Returns the time taken. A
    /// timeout is recorded as a violation.
    pub async fn wait_settled(&mut self) -> Duration {
        let began = Instant::now();
        let mut last = String::new();
        let mut ready_since = None;
        let limit = self.rings.settle_limit();

        while began.elapsed() < limit {
            self.open_doors();

            if let Some(missing) = self.missing().await {
                last = missing;
                ready_since = None;
            } else if !self.rings.is_timed() {
                return began.elapsed();
            } else {
                let ready_since = *ready_since.get_or_insert_with(Instant::now);
                let Some(failure) = self.failed_write(&[]).await else { return began.elapsed() };

                if ready_since.elapsed() > READY_BUT_FAILING_LIMIT {
                    self.wrong.push(format!("all nodes are ready, but cannot serve: {failure}"));
                    return began.elapsed();
                }

                last = failure;
            }

            tokio::time::sleep(LOOK_EVERY).await;
        }

        self.wrong.push(format!("not whole {limit:?} after all was healed: {last}"));
        began.elapsed()
    }

    /// Describes the first problem found: a node that is not ready, or that reports unserved partitions.
    async fn missing(&self) -> Option<String> {
        let http = if self.rings.is_timed() { Http::with_limit(Duration::from_secs(2)) } else { Http::new() };
        let endpoints = self.endpoints.read().unwrap().clone();
        let count = self.members.keys().filter(|name| !is_writer(name)).count();

        if endpoints.len() < count {
            return Some(format!("{} of {count} nodes listen", endpoints.len()));
        }

        for (name, base) in endpoints {
            for path in ["/ready", "/health?scope=ring"] {
                match http.get(&format!("{base}{path}")).await {
                    Ok(answer) if answer.status == 200 => {}
                    Ok(answer) => return Some(format!("{name}: {path}: {} {}", answer.status, answer.text())),
                    Err(error) => return Some(format!("{name}: {error}")),
                }
            }
        }

        None
    }

    /// Waits until no node reports a failing log. A timeout is recorded as a violation.
    pub async fn wait_for_working_logs(&mut self) {
        const IS_WORKING: &str = r#"alert_active{alert="keep-failing"} 0"#;

        let began = Instant::now();
        let limit = self.rings.settle_limit();
        let endpoints = self.endpoints.read().unwrap().clone();

        for (name, base) in endpoints {
            let url = format!("{base}/metrics");

            while !Http::new().get(&url).await.is_ok_and(|metrics| metrics.text().contains(IS_WORKING)) {
                if began.elapsed() > limit {
                    return self.wrong.push(format!("the log of {name} still fails {limit:?} after all was healed"));
                }

                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
    }

    /// Writes keys at `quorum` through every node but the `excused` ones, and describes the first failure.
    async fn failed_write(&self, excused: &[String]) -> Option<String> {
        let http = Http::with_limit(Duration::from_secs(2));
        let mut endpoints = self.endpoints.read().unwrap().clone();
        endpoints.retain(|(name, _)| !excused.contains(name));

        let write = async |name: &str, base: &str, number: usize| {
            let entry = json!({ "key": format!("probe-{number}"), "value": number, "consistency": "quorum" });
            match http.post(&format!("{base}/set"), &entry).await {
                Ok(answer) if answer.status < 300 => None,
                Ok(answer) => Some(format!("{name}: {} {}", answer.status, answer.text())),
                Err(error) => Some(format!("{name}: {error}")),
            }
        };

        let writes = endpoints.iter().flat_map(|(name, base)| (0..PROBE_KEYS).map(|number| write(name, base, number)));
        join_all(writes).await.into_iter().flatten().next()
    }

    /// Waits for all draining nodes to exit, and checks their exit codes.
    pub async fn left(&mut self) {
        let began = Instant::now();
        for process in std::mem::take(&mut self.leaving) {
            while process.is_running() && began.elapsed() < LEAVE_LIMIT {
                tokio::time::sleep(LOOK_EVERY).await;
            }

            let code = process.exit_status().map(|status| status.code());
            if !code.flatten().is_some_and(|code| LEFT.contains(&code)) {
                self.wrong.push(format!("{} was asked to leave and ended with {code:?}", process.name));
            }
        }
    }

    /// The evictions that no injected fault explains.
    pub fn unexplained<'a>(&self, evictions: &'a [Eviction]) -> Vec<&'a Eviction> {
        let explains = |reason: &Reason, eviction: &Eviction| {
            (reason.any || reason.nodes.contains(&eviction.node)) && (reason.from..=reason.to).contains(&eviction.at)
        };

        let explained = |eviction: &Eviction| self.reasons.iter().any(|reason| explains(reason, eviction));
        evictions.iter().filter(|eviction| !explained(eviction) && !self.had_left(eviction)).collect()
    }

    /// Whether the node had already drained and exited before the eviction. Its final lease update can be lost, for
    /// example if the stream leader is killed at that moment.
    fn had_left(&self, eviction: &Eviction) -> bool {
        let last_line =
            std::fs::metadata(self.logs.join(format!("{}.log", eviction.node))).and_then(|log| log.modified());
        let ended = last_line.ok().map(|at| self.clock.moment_of(at));
        self.asked_to_leave.contains(&eviction.node) && ended.is_some_and(|ended| ended < eviction.at)
    }
}

fn directed(direction: Direction, link: Link) -> (Link, Link) {
    match direction {
        Direction::Both => (link, link),
        Direction::ToServer => (link, Link::Open),
        Direction::FromServer => (Link::Open, link),
    }
}

fn urls(links: &[Proxy]) -> String {
    links.iter().map(Proxy::url).collect::<Vec<_>>().join(",")
}
