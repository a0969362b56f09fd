//! The connection pair of a process: one for data and one only for heartbeats, so that bulk data cannot delay them.
//!
//! Any number of nodes and clients, of any number of rings, can share a pair. Nodes also use a third connection, for
//! requests from plain NATS clients, which do not use this library (see `listener`).

use std::time::Duration;

use super::connection::{Connection, spawn_heartbeat_watch};
use super::listener::Listener;
use super::options::{ConnectError, ConnectOptions};

/// Maximum number of unread messages buffered per subscription of the data connection.
pub(crate) const SUBSCRIPTION_CAPACITY: usize = 65_536;

/// Number of unanswered heartbeats after which another server is tried. Heartbeats are a sixth of a lease apart. If
/// the lease is not known, `reconnect_delay_max`, which should be at most that long, is used as their interval.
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
        Self::open_with_heartbeat_interval(options, options.reconnect_delay_max).await
    }

    /// Like `open`, for a known interval between heartbeats.
    pub(crate) async fn open_with_heartbeat_interval(
        options: &ConnectOptions,
        heartbeat_interval: Duration,
    ) -> Result<Self, ConnectError> {
        let name = |role: &str| format!("{} {role}", options.name);
        let options_for = |role: &str| ConnectOptions { name: name(role), ..options.clone() };
        let data_options = ConnectOptions { subscription_capacity: SUBSCRIPTION_CAPACITY, ..options_for("data") };
        let data = Connection::open(&data_options).await?;
        let heartbeat = Connection::open_for_heartbeats(&options_for("heartbeat")).await?;

        spawn_heartbeat_watch(&heartbeat, heartbeat_interval.saturating_mul(MISSED_HEARTBEATS_MAX));
        let listener = Listener::beside(&data, name("requests"));
        Ok(Self { data, heartbeat, listener, reconnect_delay_max: options.reconnect_delay_max })
    }

    /// Wraps two existing clients, which may have any credentials, and any options except `no_echo`. The application
    /// may keep using `data`, but should send nothing over `heartbeat`, so that bulk data cannot delay heartbeats.
    ///
    /// `async_nats` drops a connection when it receives a message that it cannot parse, such as one whose subject is
    /// not UTF-8, and any client can send one. Connections from [`Self::open`] isolate other traffic from this failure.
    ///
    /// A node stops with an error once either client is closed for good, for example by `drain` or `max_reconnects`.
    ///
    /// The caller must log the clients' events (server errors, dropped messages). Both clients should attempt to
    /// reconnect at least every sixth of the lease (`reconnect_delay_callback`), and `data` should have a
    /// `subscription_capacity` of 65,536.
    ///
    /// # Errors
    /// [`ConnectError`] if the server is too old or has no JetStream.
    pub async fn from_clients(data: async_nats::Client, heartbeat: async_nats::Client) -> Result<Self, ConnectError> {
        let data = Connection::from_client(data, "supplied data client").await?;
        let heartbeat = Connection::from_client(heartbeat, "supplied heartbeat client").await?;
        let reconnect_delay_max = ConnectOptions::new([""]).reconnect_delay_max;

        spawn_heartbeat_watch(&heartbeat, reconnect_delay_max.saturating_mul(MISSED_HEARTBEATS_MAX));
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

    /// Waits until the client of either connection has stopped for good.
    pub(crate) async fn closed(&self) {
        tokio::select! {
            () = self.data.closed() => {}
            () = self.heartbeat.closed() => {}
        }
    }

    /// The name of a connection whose client has stopped for good, if there is one.
    pub(crate) fn closed_connection(&self) -> Option<&str> {
        [&self.data, &self.heartbeat].into_iter().find(|connection| connection.is_closed()).map(Connection::name)
    }

    /// Why an inbox, or a subscription to a subject that starts with `prefix`, is currently missing on any connection.
    /// Ignores a subject for which `is_optional` holds, if it is known to be only over `max_subscriptions`.
    pub(crate) fn lost_subscription(&self, prefix: &str, is_optional: impl Fn(&str) -> bool) -> Option<String> {
        let of_clients = [&self.data, &self.heartbeat].iter().find_map(|client| client.lost_subscription(prefix));
        of_clients.or_else(|| self.listener.as_ref()?.lost_subscription(prefix, is_optional))
    }

    /// Checks that the server allows `count` more subscriptions for plain NATS clients. Passes if that cannot be found
    /// out.
    pub(crate) async fn check_subscription_limit(&self, count: usize) -> Result<(), ConnectError> {
        let Some(listener) = &self.listener else { return Ok(()) };
        match listener.try_subscriptions(count).await {
            Some(accepted) if accepted < count => Err(ConnectError::Client(format!(
                "NATS accepted only {accepted} of the {count} subscriptions that this node needs on one connection: \
                 raise max_subscriptions for the server, account or user"
            ))),
            _ => Ok(()),
        }
    }

    /// Maximum delay between reconnect attempts.
    pub fn reconnect_delay_max(&self) -> Duration {
        self.reconnect_delay_max
    }

    /// Maximum message size in bytes. See [`Connection::max_payload`].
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

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    /// Serves one client as a NATS server without JetStream does: no request has a responder.
    async fn serve_without_jetstream(listener: TcpListener) {
        let (reader, mut writer) = listener.accept().await.unwrap().0.into_split();
        let info = r#"INFO {"version":"2.12.0","proto":1,"headers":true,"max_payload":1048576}"#;
        writer.write_all(format!("{info}\r\n").as_bytes()).await.unwrap();

        let mut lines = BufReader::new(reader).lines();
        let mut inbox_id = String::new();
        while let Ok(Some(line)) = lines.next_line().await {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["PING"] => writer.write_all(b"PONG\r\n").await.unwrap(),
                ["SUB", _, id] => id.clone_into(&mut inbox_id),
                ["PUB" | "HPUB", _, reply, ..] => {
                    let response = format!("HMSG {reply} {inbox_id} 16 16\r\nNATS/1.0 503\r\n\r\n\r\n");
                    writer.write_all(response.as_bytes()).await.unwrap();
                }
                _ => {}
            }
        }
    }

    #[tokio::test]
    async fn an_error_of_a_supplied_client_says_which_server_it_is_about() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(serve_without_jetstream(listener));

        let client = async_nats::connect(address).await.unwrap();
        let message = Connections::from_clients(client.clone(), client).await.unwrap_err().to_string();
        assert!(message.starts_with("NATS at the supplied client's address has no JetStream"), "{message}");
    }
}
