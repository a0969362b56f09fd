//! Chooses among the hosts of a URL, and supplies the pool with connections.
//!
//! If there are several hosts, a *monitor* keeps a connection to each and pings it. A query alone could not tell a
//! silent host from slow work, and a connection that waits for notifications would never notice. New connections try
//! unresponsive hosts last. Connections to a silent or demoted host are closed as soon as another host accepts. Start
//! at `Connector::connect`.
//!
//! A host name can also move to another server, while the connections to the previous one stay open. Pooled connections
//! therefore have a limited lifetime, and a failed write on a read-only session retires all of them.

use std::future::poll_fn;
use std::pin::pin;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use deadpool::managed::{Manager, Metrics, RecycleError, RecycleResult};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::config::{SslMode, TargetSessionAttrs};
use tokio_postgres::{AsyncMessage, Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

use super::errors::describe_error;
use super::host::{Host, Opened, Timeouts, combine_hosts, first_success, is_balanced, shuffle};
use super::session::{is_read_only, primary_identity};
use super::tls::{ReloadingTls, TlsVerification};
use super::url::{self, TranslatedUrl};
use crate::sql::model::CheckError;
use crate::types::{BootClock, Clock, SharedSort, Time, run_catching_panic, spawn_boxed};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before a monitor tries again to connect to a host that did not accept.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(3);
/// How long a connection is used before the host name is looked up again.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// How long a query waits for its connection to be replaced. If the query timed out meanwhile, the pool would close the
/// old connection.
const RENEWAL_WAIT: Duration = Duration::from_millis(250);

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
    /// The value of `Hosts::generation` before it was opened.
    generation: u64,
    renew_at: Time,
    /// Opens the connection that replaces this one.
    renewal: Option<AbortOnDropHandle<Result<HostConnection, CheckError>>>,
    _socket_task: AbortOnDropHandle<()>,
}

/// Opens connections to the first host of a URL that accepts them.
pub(super) struct Connector {
    hosts: Arc<Hosts>,
    /// Started on first use, because there may be no runtime before.
    monitors: OnceLock<JoinSet<()>>,
}

struct Hosts {
    /// With `prefer-standby`, each host is listed twice: first as a standby, and then as a server of any kind.
    hosts: Vec<Host>,
    /// The number of those first entries.
    preferred_standbys: usize,
    /// Whether the connections are used for writes or notifications, so that no standby is preferred.
    needs_primary: AtomicBool,
    /// Raised to retire the pooled connections.
    generation: AtomicU64,
    /// In the order of `hosts`.
    health: watch::Sender<Vec<HostHealth>>,
    tls: ReloadingTls,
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
        let TranslatedUrl { url, tls, prefers_standby } = url::translate(url)?;
        let config = Config::from_str(&url).map_err(|error| describe_error(&error))?;
        let mut hosts = Host::all_of(&config)?;

        let preferred_standbys = if prefers_standby && hosts.len() > 1 { hosts.len() } else { 0 };
        if preferred_standbys > 0 {
            let standbys = Host::all_of(config.clone().target_session_attrs(TargetSessionAttrs::ReadOnly))?;
            hosts.splice(..0, standbys);
        }

        let allows_plain_text =
            config.get_ssl_mode() == SslMode::Prefer && tls.verification == TlsVerification::Unverified;

        let hosts = Hosts {
            health: watch::Sender::new(vec![HostHealth::NotAccepting; hosts.len()]),
            hosts,
            preferred_standbys,
            needs_primary: AtomicBool::new(false),
            generation: AtomicU64::new(0),
            tls: ReloadingTls::new(tls)?,
            allows_plain_text,
            is_balanced: is_balanced(&config),
            target: config.get_target_session_attrs(),
            first: AtomicUsize::new(0),
            timeouts: Timeouts::of(&config),
        };

        Ok(Self { hosts: Arc::new(hosts), monitors: OnceLock::new() })
    }

    pub(super) fn tls(&self) -> MakeRustlsConnect {
        self.hosts.tls.latest()
    }

    /// Stops preferring standbys, which can neither write nor deliver notifications.
    pub(super) fn require_primary(&self) {
        let was_needed = self.hosts.needs_primary.swap(true, Ordering::Relaxed);

        if !was_needed && self.hosts.preferred_standbys > 0 {
            self.retire_connections();
        }
    }

    /// Makes the pool replace the connections that are open now, each when it is next used.
    pub(super) fn retire_connections(&self) {
        self.hosts.generation.fetch_add(1, Ordering::Relaxed);
    }

    /// Completes once the connection's host name leads to another primary. That is checked once per lifetime of a
    /// connection, and often after the session has turned read-only.
    pub(super) async fn wait_until_superseded(&self, connection: &HostConnection) {
        let client = &connection.client;
        let limit = 2 * self.hosts.timeouts.attempt;

        let mut was_writable = false;
        let mut check_at = connection.renew_at;

        loop {
            let is_writable = !matches!(timeout(limit, is_read_only(client)).await, Ok(Ok(true)));
            was_writable |= is_writable;

            if was_writable && !is_writable || BootClock.now() >= check_at {
                if timeout(limit, self.leads_to_other_primary(connection)).await == Ok(Some(true)) {
                    return;
                }

                check_at = BootClock.now() + CONNECTION_LIFETIME;
            }

            sleep(RECONNECT_INTERVAL).await;
        }
    }

    /// `None` if the host cannot be asked, or is a standby.
    async fn leads_to_other_primary(&self, connection: &HostConnection) -> Option<bool> {
        let fresh = self.hosts.connect_to(connection.host, None).await.ok()?;
        let fresh_identity = primary_identity(&fresh.client).await.ok()??;
        let identity = primary_identity(&connection.client).await.ok()?;

        Some(identity != Some(fresh_identity))
    }

    /// Starts to replace an old connection. A query waits only briefly for that, and a slower login goes on beside it.
    async fn start_renewal(&self, connection: &mut HostConnection) {
        let hosts = Arc::clone(&self.hosts);
        let mut renewal = AbortOnDropHandle::new(spawn_boxed(async move { hosts.connect(None).await }));

        connection.renew_at = BootClock.now() + CONNECTION_LIFETIME;

        match timeout(RENEWAL_WAIT, &mut renewal).await {
            Ok(Ok(Ok(fresh))) => *connection = fresh,
            // If no new connection can be opened, as in an outage of DNS, the old one is better.
            Ok(_) => {}
            Err(_) => connection.renewal = Some(renewal),
        }
    }

    /// Opens a connection, which sends the payloads of its notifications to `notifications`.
    pub(super) async fn connect(
        &self,
        notifications: Option<mpsc::Sender<String>>,
    ) -> Result<HostConnection, CheckError> {
        if self.hosts.hosts.len() > 1 {
            self.monitors.get_or_init(|| self.start_monitors());
        }

        self.hosts.connect(notifications).await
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
        if let Some(renewal) = connection.renewal.take_if(|renewal| renewal.is_finished())
            && let Ok(Ok(fresh)) = renewal.await
        {
            *connection = fresh;
        }

        let is_retired = connection.generation != self.hosts.generation.load(Ordering::Relaxed);

        if is_retired || connection.client.is_closed() || self.hosts.has_better_than(connection.host) {
            return Err(RecycleError::message("the connection is retired or closed, or another host is preferred"));
        }

        if BootClock.now() >= connection.renew_at {
            self.start_renewal(connection).await;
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

    /// The first of the hosts that connections may use.
    fn first_usable(&self) -> usize {
        if self.needs_primary.load(Ordering::Relaxed) { self.preferred_standbys } else { 0 }
    }

    fn in_order_of_preference(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.hosts.len()).collect();
        order[..=self.first.load(Ordering::Relaxed)].rotate_right(1);

        if self.is_balanced {
            shuffle(&mut order);
        }

        order.retain(|host| *host >= self.first_usable());

        let health = self.health.borrow();
        order.shared_sort_by_key(|host| (health[*host].is_unresponsive(), *host >= self.preferred_standbys));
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
            false => health[self.first_usable().min(host)..host].contains(&HostHealth::Accepting),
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

    async fn connect(&self, notifications: Option<mpsc::Sender<String>>) -> Result<HostConnection, CheckError> {
        if self.hosts.len() == 1 {
            return self.connect_to(0, notifications).await;
        }

        let attempt = |host: usize| {
            let notifications = notifications.clone();
            async move { self.connect_to(host, notifications).await.map_err(|error| self.name_host(host, error)) }
        };

        let attempts: Vec<_> = self.in_order_of_preference().into_iter().map(attempt).collect();
        let connection = first_success(attempts, self.timeouts.head_start).await.map_err(combine_hosts)?;

        if self.wants_primary() {
            self.first.store(connection.host, Ordering::Relaxed);
        }

        Ok(connection)
    }

    async fn connect_to(
        &self,
        host: usize,
        notifications: Option<mpsc::Sender<String>>,
    ) -> Result<HostConnection, CheckError> {
        let generation = self.generation.load(Ordering::Relaxed);

        self.tls.reload().await;
        let tls = self.tls.latest();

        // Boxed, because the future is large and would be part of every query's.
        let connecting = Box::pin(self.hosts[host].connect(&tls, self.allows_plain_text));

        let Some(result) = self.await_response(host, connecting).await else {
            self.set_health(host, HostHealth::Silent);
            return Err(CheckError::Away(format!("the server did not respond within {:?}", self.timeouts.attempt)));
        };

        self.set_health(host, if result.is_ok() { HostHealth::Accepting } else { HostHealth::NotAccepting });

        let (client, socket_task) = self.drive(host, result?, notifications);
        Ok(HostConnection {
            client,
            host,
            generation,
            renew_at: BootClock.now() + CONNECTION_LIFETIME,
            renewal: None,
            _socket_task: socket_task,
        })
    }

    /// Polls the socket in a task, until it closes or its host is given up.
    fn drive(
        &self,
        host: usize,
        opened: Opened,
        notifications: Option<mpsc::Sender<String>>,
    ) -> (Client, AbortOnDropHandle<()>) {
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

        (client, AbortOnDropHandle::new(task))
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

            let ping = timeout(self.timeouts.head_start, is_read_only(&connection.client));
            match ping.await {
                Ok(Ok(is_read_only)) => {
                    self.set_health(connection.host, self.health_from(connection.host, is_read_only))
                }
                Ok(Err(_)) => return,
                Err(_) => return self.set_health(connection.host, HostHealth::Slow),
            }
        }
    }

    fn health_from(&self, host: usize, is_read_only: bool) -> HostHealth {
        match self.hosts[host].target() {
            TargetSessionAttrs::ReadWrite if is_read_only => HostHealth::Demoted,
            TargetSessionAttrs::ReadOnly if !is_read_only => HostHealth::Demoted,
            _ => HostHealth::Accepting,
        }
    }
}
