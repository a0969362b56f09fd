//! The NATS servers of a round, one or three, and the proxies on the routes between them.

use std::path::Path;
use std::time::Duration;

use crate::clients::CACHE_RING;
use crate::common::cluster::ServerSet;
use crate::common::nats_server::{NatsCluster, NatsServer, ServerOptions};
use crate::common::proxy::{Link, Proxy};
use crate::common::routes::Routes;
use crate::observer::connect;
use crate::schedule::Topology;

/// Timeout for looking up a stream's leader.
const ASKED: Duration = Duration::from_secs(2);
/// Number of cache nodes that have a user of their own: more than a round can start.
const NODE_USERS: usize = 200;
/// The password of every user.
pub const PASSWORD: &str = "campaign";
const MAX_PAYLOAD: &str = "max_payload: 1MB";
const LOWERED_MAX_PAYLOAD: &str = "max_payload: 64KB";

/// A user's entry in the configuration.
fn user(name: &str, may_subscribe: bool) -> String {
    let denied = format!(r#", permissions: {{ subscribe: {{ deny: ["{CACHE_RING}.>"] }} }}"#);
    format!("{{ user: {name}, password: {PASSWORD}{} }}", if may_subscribe { "" } else { &denied })
}

/// Gives each cache node a user with its name. All other clients connect without credentials.
fn config() -> String {
    let names = (1..=NODE_USERS).map(|n| format!("node-{n}")).chain(["anonymous".to_owned()]);
    let users = names.map(|name| user(&name, true)).collect::<Vec<_>>().join("\n");
    format!("{MAX_PAYLOAD}\nauthorization {{ users: [\n{users}\n] }}\nno_auth_user: anonymous\n")
}

/// The NATS servers of a round.
pub struct Servers {
    running: Running,
    killed: Vec<usize>,
}

enum Running {
    One(NatsServer),
    Three(NatsCluster, Routes),
}

impl Servers {
    /// Starts the servers, with their logs in the `logs` folder.
    pub async fn start(topology: Topology, logs: &Path) -> Self {
        if topology == Topology::Single {
            let options =
                ServerOptions { extra: config(), log: Some(logs.join("server-0.log")), ..ServerOptions::default() };
            return Self { running: Running::One(NatsServer::start_with(options)), killed: Vec::new() };
        }

        let (cluster, routes) = Routes::start_with(logs, &config()).await;
        Self { running: Running::Three(cluster, routes), killed: Vec::new() }
    }

    pub fn count(&self) -> usize {
        match self.running {
            Running::One(_) => 1,
            Running::Three(..) => 3,
        }
    }

    fn server(&mut self, number: usize) -> &mut NatsServer {
        match &mut self.running {
            Running::One(server) => server,
            Running::Three(cluster, _) => cluster.server(number),
        }
    }

    /// Creates a proxy to each server, in server order.
    pub async fn proxies(&mut self) -> Vec<Proxy> {
        let mut proxies = Vec::new();
        for number in 0..self.count() {
            proxies.push(Proxy::to(self.server(number).port()).await);
        }

        proxies
    }

    pub fn kill9(&mut self, number: usize) {
        self.server(number).kill9();
        self.killed.push(number);
    }

    /// Restarts the killed servers with their existing data, and waits until they are ready.
    pub fn start_killed(&mut self) {
        // Starting them sequentially is safe, because each becomes ready without the others.
        let killed = std::mem::take(&mut self.killed);
        tokio::task::block_in_place(|| killed.iter().for_each(|number| self.server(*number).start_again()));
    }

    /// Revokes or restores a node's permission to subscribe to the cache ring's subjects.
    pub fn set_may_subscribe(&mut self, node: &str, may_subscribe: bool) {
        self.edit_configs(&user(node, !may_subscribe), &user(node, may_subscribe));
    }

    /// Lowers or restores `max_payload`.
    pub fn set_max_payload_lowered(&mut self, is_lowered: bool) {
        match is_lowered {
            true => self.edit_configs(MAX_PAYLOAD, LOWERED_MAX_PAYLOAD),
            false => self.edit_configs(LOWERED_MAX_PAYLOAD, MAX_PAYLOAD),
        }
    }

    fn edit_configs(&mut self, old: &str, new: &str) {
        (0..self.count()).for_each(|number| self.server(number).edit_config(old, new));
    }

    /// Sets the state of all routes of one server.
    pub fn set_routes(&self, server: usize, link: Link) {
        if let Running::Three(_, routes) = &self.running {
            routes.set(server, link);
        }
    }

    /// Sets the state of the route between the two servers other than `spared`.
    pub fn set_route_opposite(&self, spared: usize, link: Link) {
        if let Running::Three(_, routes) = &self.running {
            routes.set_between((spared + 1) % 3, (spared + 2) % 3, link);
        }
    }

    /// Total number of server-to-server connections that the proxies have carried.
    pub fn routed(&self) -> usize {
        match &self.running {
            Running::One(_) => 0,
            Running::Three(_, routes) => routes.carried(),
        }
    }

    /// The index of the stream's leader, or `None` if the servers do not report one in time.
    pub async fn leader(&self, stream: &str) -> Option<usize> {
        let asking = async {
            let jetstream = async_nats::jetstream::new(connect(&self.urls()).await);
            let stream = jetstream.get_stream(stream).await.ok()?;
            let name = stream.cached_info().cluster.as_ref()?.leader.clone()?;

            name.rsplit('-').next()?.parse().ok()
        };

        tokio::time::timeout(ASKED, asking).await.ok().flatten()
    }
}

impl ServerSet for Servers {
    /// The direct server URLs, bypassing the proxies, comma-separated.
    fn urls(&self) -> String {
        match &self.running {
            Running::One(server) => server.url(),
            Running::Three(cluster, _) => cluster.url(),
        }
    }

    fn kill_all(&mut self) {
        (0..self.count()).for_each(|number| self.kill9(number));
    }
}
