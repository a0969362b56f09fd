//! Chooses among the hosts of a URL, and supplies the pool with connections.
//!
//! If there are several hosts, a *monitor* keeps a connection to each and pings it. A query alone could not tell a
//! silent host from slow work, and a connection that waits for notifications would never notice. New connections try
//! unresponsive hosts last. Connections to a silent or demoted host are closed as soon as another host accepts. Start
//! at `Connector::connect`.

use std::future::poll_fn;
use std::pin::pin;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use deadpool::managed::{Manager, Metrics, RecycleError, RecycleResult};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::{AsyncMessage, Client, Config, SimpleQueryMessage};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::errors::describe_error;
use super::host::{Host, Opened, Timeouts, combine, first_success, is_balanced, shuffle};
use super::tls::TlsVerification;
use super::url;
use crate::sql::model::CheckError;
use crate::types::{SharedSort, run_catching_panic, spawn_boxed};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a monitor tries again to connect to a host that did not accept.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(3);

/// The latest news of a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HostHealth {
    Accepting,
    /// It has not been tried yet, or has refused promptly, as a standby does if the URL asks for the primary.
    NotAccepting,
    /// It no longer matches `target_session_attrs`, as after a switchover.
    Demoted,
    /// It has not responded within its head start.
    Slow,
    /// It has not responded within the time for an attempt.
    Silent,
}

/// An open connection. Dropping it closes the socket.
pub(super) struct HostConnection {
    pub(super) client: Client,
    /// Index in the URL's hosts.
    host: usize,
    _socket_task: AbortOnDropHandle<()>,
}

/// Opens connections to the first host of a URL that accepts them.
pub(super) struct Connector {
    hosts: Arc<Hosts>,
    /// Started on first use, because there may be no runtime before.
    monitors: OnceLock<JoinSet<()>>,
}

struct Hosts {
    hosts: Vec<Host>,
    /// In the order of `hosts`.
    health: watch::Sender<Vec<HostHealth>>,
    tls: MakeRustlsConnect,
    allows_plain_text: bool,
    is_balanced: bool,
    target: TargetSessionAttrs,
    /// The host to try first. If the URL asks for the primary, this is the last one that was used: a former primary
    /// that returns may not know that it was replaced.
    first: AtomicUsize,
    timeouts: Timeouts,
}

impl Connector {
    /// Blocks while it reads the TLS files.
    pub(super) fn new(url: &str) -> Result<Self, String> {
        let (url, tls) = url::translate(url)?;
        let config = Config::from_str(&url).map_err(|error| describe_error(&error))?;
        let hosts = Host::all_of(&config)?;

        let hosts = Hosts {
            health: watch::Sender::new(vec![HostHealth::NotAccepting; hosts.len()]),
            hosts,
            tls: MakeRustlsConnect::new(tls.config()?),
            allows_plain_text: config.get_ssl_mode() == SslMode::Prefer
                && tls.verification == TlsVerification::Unverified,
            is_balanced: is_balanced(&config),
            target: config.get_target_session_attrs(),
            first: AtomicUsize::new(0),
            timeouts: Timeouts::of(&config),
        };

        Ok(Self { hosts: Arc::new(hosts), monitors: OnceLock::new() })
    }

    pub(super) fn tls(&self) -> MakeRustlsConnect {
        self.hosts.tls.clone()
    }

    /// Opens a connection, which sends the payloads of its notifications to `notifications`.
    pub(super) async fn connect(
        &self,
        notifications: Option<mpsc::Sender<String>>,
    ) -> Result<HostConnection, CheckError> {
        let hosts = &*self.hosts;
        if hosts.hosts.len() == 1 {
            return hosts.connect_to(0, notifications).await;
        }

        self.monitors.get_or_init(|| self.start_monitors());

        let attempt = |host: usize| {
            let notifications = notifications.clone();
            async move { hosts.connect_to(host, notifications).await.map_err(|error| hosts.name_host(host, error)) }
        };

        let attempts: Vec<_> = hosts.in_order_of_preference().into_iter().map(attempt).collect();
        let connection = first_success(attempts, hosts.timeouts.head_start).await.map_err(combine)?;

        if hosts.wants_primary() {
            hosts.first.store(connection.host, Ordering::Relaxed);
        }

        Ok(connection)
    }

    fn start_monitors(&self) -> JoinSet<()> {
        let mut monitors = JoinSet::new();
        for host in 0..self.hosts.hosts.len() {
            let hosts = Arc::clone(&self.hosts);
            monitors.spawn(async move { while run_catching_panic("database monitor", hosts.monitor(host)).await {} });
        }

        monitors
    }
}

impl Manager for Connector {
    type Type = HostConnection;
    type Error = CheckError;

    async fn create(&self) -> Result<HostConnection, CheckError> {
        self.connect(None).await
    }

    async fn recycle(&self, connection: &mut HostConnection, _: &Metrics) -> RecycleResult<CheckError> {
        if connection.client.is_closed() || self.hosts.has_better_than(connection.host) {
            return Err(RecycleError::message("the connection is closed, or another host is preferred"));
        }

        Ok(())
    }
}

impl HostHealth {
    fn is_unresponsive(self) -> bool {
        matches!(self, Self::Slow | Self::Silent)
    }
}

impl Hosts {
    fn wants_primary(&self) -> bool {
        self.target == TargetSessionAttrs::ReadWrite
    }

    fn in_order_of_preference(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.hosts.len()).collect();
        order[..=self.first.load(Ordering::Relaxed)].rotate_right(1);

        if self.is_balanced {
            shuffle(&mut order);
        }

        let health = self.health.borrow();
        order.shared_sort_by_key(|host| health[*host].is_unresponsive());
        order
    }

    /// Whether a new connection would go to another host. Without a return to an earlier host, one slow moment of a
    /// primary could leave the pool on a standby for good.
    fn has_better_than(&self, host: usize) -> bool {
        let health = self.health.borrow();
        if health[host].is_unresponsive() {
            return health.contains(&HostHealth::Accepting);
        }

        match self.wants_primary() {
            _ if self.is_balanced => false,
            true => host != self.first.load(Ordering::Relaxed),
            false => health[..host].contains(&HostHealth::Accepting),
        }
    }

    fn name_host(&self, host: usize, error: CheckError) -> CheckError {
        let name = &self.hosts[host].name;
        match error {
            CheckError::Wrong(reason) => CheckError::Wrong(format!("{name}: {reason}")),
            CheckError::Away(reason) => CheckError::Away(format!("{name}: {reason}")),
        }
    }

    fn set_health(&self, host: usize, health: HostHealth) {
        let has_changed = self.health.send_if_modified(|all| std::mem::replace(&mut all[host], health) != health);

        if has_changed && health == HostHealth::Silent && self.hosts.len() > 1 {
            tracing::warn!(host = self.hosts[host].name, "a database host does not respond; preferring the others");
        }
    }

    /// Awaits a host's response, and marks the host as slow if that takes longer than its head start.
    async fn await_response<T>(&self, host: usize, response: impl Future<Output = T>) -> T {
        let mut response = pin!(response);
        if let Ok(response) = timeout(self.timeouts.head_start, &mut response).await {
            return response;
        }

        let is_known = self.health.borrow()[host].is_unresponsive();
        if !is_known {
            self.set_health(host, HostHealth::Slow);
        }

        response.await
    }

    async fn connect_to(
        &self,
        host: usize,
        notifications: Option<mpsc::Sender<String>>,
    ) -> Result<HostConnection, CheckError> {
        // Boxed, because the future is large and would be part of every query's.
        let connecting = Box::pin(self.hosts[host].connect(&self.tls, self.allows_plain_text));

        let Some(result) = self.await_response(host, connecting).await else {
            self.set_health(host, HostHealth::Silent);
            return Err(CheckError::Away(format!("the server did not respond within {:?}", self.timeouts.attempt)));
        };

        self.set_health(host, if result.is_ok() { HostHealth::Accepting } else { HostHealth::NotAccepting });
        Ok(self.drive(host, result?, notifications))
    }

    /// Polls the socket in a task, until it closes or its host is given up.
    fn drive(&self, host: usize, opened: Opened, notifications: Option<mpsc::Sender<String>>) -> HostConnection {
        let Opened { client, mut socket } = opened;
        let receive = async move {
            while let Some(Ok(message)) = poll_fn(|context| socket.poll_message(context)).await {
                if let (AsyncMessage::Notification(notification), Some(sender)) = (message, &notifications)
                    && sender.send(notification.payload().to_owned()).await.is_err()
                {
                    return;
                }
            }
        };

        let mut health = self.health.subscribe();
        let is_given_up = move |all: &Vec<HostHealth>| {
            matches!(all[host], HostHealth::Silent | HostHealth::Demoted) && all.contains(&HostHealth::Accepting)
        };

        let task = spawn_boxed(async move {
            tokio::select! {
                () = receive => {}
                Ok(_) = health.wait_for(is_given_up) => {}
            }
        });

        HostConnection { client, host, _socket_task: AbortOnDropHandle::new(task) }
    }

    /// Keeps a host's health current. Never returns.
    async fn monitor(&self, host: usize) {
        loop {
            match self.connect_to(host, None).await {
                Ok(connection) => self.ping_until_failure(&connection).await,
                Err(_) => sleep(RECONNECT_INTERVAL).await,
            }
        }
    }

    /// A failed ping does not make a host silent, because only this connection may be lost. The next attempt to connect
    /// decides.
    async fn ping_until_failure(&self, connection: &HostConnection) {
        loop {
            sleep(PING_INTERVAL).await;

            let ping = timeout(self.timeouts.head_start, connection.client.simple_query("SHOW transaction_read_only"));
            match ping.await {
                Ok(Ok(response)) => self.set_health(connection.host, self.health_from(&response)),
                Ok(Err(_)) => return,
                Err(_) => return self.set_health(connection.host, HostHealth::Slow),
            }
        }
    }

    fn health_from(&self, ping_response: &[SimpleQueryMessage]) -> HostHealth {
        let says_on =
            |message: &SimpleQueryMessage| matches!(message, SimpleQueryMessage::Row(row) if row.get(0) == Some("on"));
        let is_read_only = ping_response.iter().any(says_on);

        match self.target {
            TargetSessionAttrs::ReadWrite if is_read_only => HostHealth::Demoted,
            TargetSessionAttrs::ReadOnly if !is_read_only => HostHealth::Demoted,
            _ => HostHealth::Accepting,
        }
    }
}
