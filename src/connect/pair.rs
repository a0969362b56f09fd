//! The connection pair of a process: one for data and one only for heartbeats, so that bulk data cannot delay them.
//!
//! Any number of nodes and clients, of any number of rings, can share a pair. Both connections leave a server that is
//! isolated from its cluster (see `connection::failover`). Nodes also use a third connection, for requests from plain
//! NATS clients, which do not use this library (see `listener`).

use std::time::Duration;

use super::connection::{Connection, spawn_failover_monitor};
use super::listener::Listener;
use super::options::{ConnectError, ConnectOptions};

/// Maximum number of unread messages buffered per subscription of the data connection.
pub const SUBSCRIPTION_CAPACITY: usize = 65_536;

/// Number of unanswered heartbeats after which another server is tried. Heartbeats are a sixth of a lease apart. The
/// lease is not known here, so `reconnect_delay_max`, which should be at most that long, is used as their interval.
const MISSED_HEARTBEATS_MAX: u32 = 2;

/// Two connections to the same servers. Cheap to clone; closed when the last clone is dropped.
///
/// ```no_run
/// use nats_ring::{ConnectOptions, Connections, RingClient, RingName};
///
/// # async fn example() -> Result<(), nats_ring::BoxError> {
/// let connections = Connections::open(&ConnectOptions::new(["nats://localhost:4222"])).await?;
/// let orders = RingClient::connect(&connections, RingName::new("orders")?).await?;
/// let sessions = RingClient::connect(&connections, RingName::new("sessions")?).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Connections {
    data: Connection,
    heartbeat: Connection,
    listener: Option<Listener>,
    reconnect_delay_max: Duration,
}

impl Connections {
    /// Opens both connections, named `<name> data` and `<name> heartbeat` after [`ConnectOptions::name`].
    ///
    /// [`ConnectOptions::reconnect_delay_max`] should be at most a sixth of the shortest lease among the nodes that
    /// share them. The default suits leases of three seconds or more.
    ///
    /// # Errors
    /// [`ConnectError`] if either connection fails. The message suggests a remedy.
    pub async fn open(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let options_for = |role: &str| ConnectOptions { name: format!("{} {role}", options.name), ..options.clone() };
        let data_options = ConnectOptions { subscription_capacity: SUBSCRIPTION_CAPACITY, ..options_for("data") };
        let (data, heartbeat) =
            (Connection::open(&data_options).await?, Connection::open(&options_for("heartbeat")).await?);
        spawn_failover_monitor(&heartbeat, &data, options.reconnect_delay_max.saturating_mul(MISSED_HEARTBEATS_MAX));
        let listener = Some(Listener::new(data.clone(), options_for("requests")));
        Ok(Self { data, heartbeat, listener, reconnect_delay_max: options.reconnect_delay_max })
    }

    /// Wraps two existing clients, which may have any options and credentials. The application may keep using `data`,
    /// but should send nothing over `heartbeat`, so that bulk data cannot delay heartbeats.
    ///
    /// `async_nats` drops a connection when it receives a message that it cannot parse, such as one whose subject is
    /// not UTF-8, and any client can send one. Connections from [`Self::open`] isolate other traffic from this failure.
    ///
    /// The caller must log the clients' events (server errors, dropped messages). Both clients should attempt to
    /// reconnect at least every sixth of the lease (`reconnect_delay_callback`), and `data` should have a
    /// `subscription_capacity` of [`SUBSCRIPTION_CAPACITY`].
    ///
    /// # Errors
    /// [`ConnectError`] if the server is too old or has no JetStream.
    pub async fn from_clients(data: async_nats::Client, heartbeat: async_nats::Client) -> Result<Self, ConnectError> {
        let (data, heartbeat) = (
            Connection::from_client(data, "its own client").await?,
            Connection::from_client(heartbeat, "its own client").await?,
        );
        let reconnect_delay_max = ConnectOptions::new([""]).reconnect_delay_max;
        spawn_failover_monitor(&heartbeat, &data, reconnect_delay_max.saturating_mul(MISSED_HEARTBEATS_MAX));
        Ok(Self { data, heartbeat, listener: None, reconnect_delay_max })
    }

    /// The connection for everything but heartbeats.
    pub fn data(&self) -> &Connection {
        &self.data
    }

    /// The connection for heartbeats.
    pub fn heartbeat(&self) -> &Connection {
        &self.heartbeat
    }

    /// The connection that receives requests from plain NATS clients. `None` if the data connection receives them.
    pub(crate) fn listener(&self) -> Option<Listener> {
        self.listener.clone()
    }

    /// Maximum delay between reconnect attempts.
    pub fn reconnect_delay_max(&self) -> Duration {
        self.reconnect_delay_max
    }

    /// Maximum message size that the server accepts, in bytes.
    pub fn max_payload(&self) -> usize {
        self.data.max_payload()
    }
}

/// How a node or client obtains its connections.
///
/// Functions take `impl Into<Nats>`, so pass [`ConnectOptions`] or [`Connections`] directly. `Connections` has an
/// example.
#[derive(Debug, Clone)]
pub enum Nats {
    /// Opens dedicated connections.
    Own(Box<ConnectOptions>),
    /// Shares existing connections with other nodes or clients in this process.
    Shared(Connections),
}

impl From<ConnectOptions> for Nats {
    fn from(options: ConnectOptions) -> Self {
        Self::Own(Box::new(options))
    }
}

impl From<Connections> for Nats {
    fn from(connections: Connections) -> Self {
        Self::Shared(connections)
    }
}

impl From<&Connections> for Nats {
    fn from(connections: &Connections) -> Self {
        Self::Shared(connections.clone())
    }
}
