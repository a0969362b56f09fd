//! Connects to one of a URL's hosts.
//!
//! The client library can walk through hosts and their addresses itself, but waits without limit for a server that
//! accepts a connection and then stays silent. It is therefore given one address at a time. Start at `Host::connect`.

use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio_postgres::config::{Host as Location, LoadBalanceHosts, SslMode, TargetSessionAttrs};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{Client, Config, Socket};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::errors::{may_work_without_tls, to_check_error};
use crate::sql::model::CheckError;
use crate::types::SharedSort;

const DEFAULT_PORT: u16 = 5432;
/// By default, a connection counts as lost after 15 s without a sign of life. A firewall may have dropped it silently.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_RETRIES: u32 = 2;

/// A connection whose socket nobody polls yet.
pub(super) struct Opened {
    pub(super) client: Client,
    pub(super) socket: tokio_postgres::Connection<Socket, <MakeRustlsConnect as MakeTlsConnect<Socket>>::Stream>,
}

/// How long to wait for a server.
#[derive(Clone, Copy)]
pub(super) struct Timeouts {
    /// After this time, the next host or address is tried as well.
    pub(super) head_start: Duration,
    /// After this time, an attempt has failed.
    pub(super) attempt: Duration,
}

impl Timeouts {
    /// The default head start leaves most of a query's time for the next host.
    const DEFAULT: Self = Self { head_start: Duration::from_secs(1), attempt: Duration::from_secs(5) };

    pub(super) fn of(config: &Config) -> Self {
        config.get_connect_timeout().map_or(Self::DEFAULT, |&timeout| Self { head_start: timeout, attempt: timeout })
    }
}

pub(super) struct Host {
    /// The host and port, for messages.
    pub(super) name: String,
    /// The URL's settings, with this host only.
    config: Config,
    /// The address that accepted the last connection.
    last_address: Mutex<Option<IpAddr>>,
}

impl Host {
    /// The hosts of a URL, in its order.
    pub(super) fn all_of(url: &Config) -> Result<Vec<Self>, String> {
        let locations = url.get_hosts();
        let addresses = url.get_hostaddrs();
        let ports = url.get_ports();
        let count = locations.len().max(addresses.len());

        if count == 0 {
            return Err("it names no host".to_owned());
        }

        if ![0, count].contains(&locations.len()) || ![0, count].contains(&addresses.len()) {
            return Err("host and hostaddr must have the same number of items".to_owned());
        }

        if ![0, 1, count].contains(&ports.len()) {
            return Err(format!("it has {} ports for {count} hosts", ports.len()));
        }

        let host = |index: usize| {
            let port = ports.get(index).or(ports.first()).copied().unwrap_or(DEFAULT_PORT);
            Self::new(url, locations.get(index), addresses.get(index).copied(), port)
        };

        Ok((0..count).map(host).collect())
    }

    fn new(url: &Config, location: Option<&Location>, address: Option<IpAddr>, port: u16) -> Self {
        let mut config = without_hosts(url);
        config.port(port);

        if let Some(address) = address {
            config.hostaddr(address);
        }

        let name = match location {
            Some(Location::Unix(folder)) => {
                config.host_path(folder);
                folder.display().to_string()
            }
            Some(Location::Tcp(name)) => {
                config.host(name);
                name.clone()
            }
            None => {
                // TLS needs a name.
                let name = address.map(|address| address.to_string()).unwrap_or_default();
                config.host(&name);
                name
            }
        };

        Self { name: format!("{name}:{port}"), config, last_address: Mutex::default() }
    }

    /// The kind of session that this host must offer.
    pub(super) fn target(&self) -> TargetSessionAttrs {
        self.config.get_target_session_attrs()
    }

    /// Connects to the first of the host's addresses that accepts. Returns `None` if one stays silent and none accepts.
    /// With `allows_plain_text`, a connection that TLS prevents is tried again without it.
    pub(super) async fn connect(
        &self,
        tls: &MakeRustlsConnect,
        allows_plain_text: bool,
    ) -> Option<Result<Opened, CheckError>> {
        let timeouts = Timeouts::of(&self.config);
        let addresses = match tokio::time::timeout(timeouts.attempt, self.resolve()).await.ok()? {
            Ok(addresses) => addresses,
            Err(error) => return Some(Err(CheckError::Away(format!("error connecting to server: {error}")))),
        };

        let attempt = |address: Option<IpAddr>| async move {
            let mut config = self.config.clone();
            if let Some(address) = address {
                config.hostaddr(address);
            }

            let connecting = log_in(config, tls, allows_plain_text);
            let opened = tokio::time::timeout(timeouts.attempt, connecting).await.map_err(|_| None)?.map_err(Some)?;

            *self.last_address.lock() = address;
            Ok::<_, Option<CheckError>>(opened)
        };

        let attempts: Vec<_> = addresses.into_iter().map(attempt).collect();
        match first_success(attempts, timeouts.head_start).await {
            Ok(opened) => Some(Ok(opened)),
            Err(failures) => Some(Err(combine(failures.into_iter().collect::<Option<_>>()?))),
        }
    }

    /// The addresses to try, in order. `None` stands for the socket folder or address that the URL gives.
    async fn resolve(&self) -> std::io::Result<Vec<Option<IpAddr>>> {
        let ([Location::Tcp(name)], []) = (self.config.get_hosts(), self.config.get_hostaddrs()) else {
            return Ok(vec![None]);
        };

        let resolved = tokio::net::lookup_host((name.as_str(), 0)).await?;
        let mut addresses: Vec<_> = resolved.map(|address| Some(address.ip())).collect();

        if is_balanced(&self.config) {
            shuffle(&mut addresses);
        } else {
            let last_address = *self.last_address.lock();
            addresses.shared_sort_by_key(|address| *address != last_address);
        }

        Ok(addresses)
    }
}

/// Whether the URL asks for a random order of hosts.
pub(super) fn is_balanced(config: &Config) -> bool {
    config.get_load_balance_hosts() == LoadBalanceHosts::Random
}

#[allow(clippy::disallowed_methods)] // No simulation uses PostgreSQL.
pub(super) fn shuffle<T>(items: &mut [T]) {
    items.shuffle(&mut rand::rng());
}

/// Starts each attempt when an earlier one has failed, or the previous one has had its head start. Returns the first
/// success, or else all failures.
pub(super) async fn first_success<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    head_start: Duration,
) -> Result<T, Vec<E>> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failures = Vec::new();

    loop {
        running.extend(waiting.next());

        match tokio::time::timeout(head_start, running.next()).await {
            Ok(Some(Ok(success))) => return Ok(success),
            Ok(Some(Err(failure))) => failures.push(failure),
            Ok(None) => return Err(failures),
            Err(_) => {}
        }
    }
}

/// Joins the failures of several hosts. Each server has its own access rules, so the configuration is wrong only if all
/// of them say so.
pub(super) fn combine_hosts(failures: Vec<CheckError>) -> CheckError {
    let is_any_away = failures.iter().any(|failure| matches!(failure, CheckError::Away(_)));
    let combined = combine(failures);

    if is_any_away { CheckError::Away(combined.to_string()) } else { combined }
}

/// Joins the failures of several attempts at one host. A configuration error in any of them makes the result one.
fn combine(failures: Vec<CheckError>) -> CheckError {
    let mut reasons: Vec<String> = failures.iter().map(CheckError::to_string).collect();
    reasons.dedup();

    let reason = reasons.join("; ");
    let is_wrong = failures.iter().any(|failure| matches!(failure, CheckError::Wrong(_)));

    if is_wrong { CheckError::Wrong(reason) } else { CheckError::Away(reason) }
}

async fn log_in(mut config: Config, tls: &MakeRustlsConnect, allows_plain_text: bool) -> Result<Opened, CheckError> {
    let first_error = match config.connect(tls.clone()).await {
        Ok((client, socket)) => return Ok(Opened { client, socket }),
        Err(error) if allows_plain_text && may_work_without_tls(&error) => error,
        Err(error) => return Err(to_check_error(&error)),
    };

    config.ssl_mode(SslMode::Disable);
    match config.connect(tls.clone()).await {
        Ok((client, socket)) => Ok(Opened { client, socket }),
        // The server is starting or full, for example. The first error does not show that a later attempt would fail.
        Err(error) if matches!(to_check_error(&error), CheckError::Away(_)) => Err(to_check_error(&error)),
        Err(error) => Err(combine(vec![to_check_error(&first_error), to_check_error(&error)])),
    }
}

/// Copies all settings but the hosts, which the client library cannot remove, and fills in the defaults.
fn without_hosts(url: &Config) -> Config {
    let mut config = Config::new();
    if let Some(user) = url.get_user() {
        config.user(user);
    }

    if let Some(password) = url.get_password() {
        config.password(password);
    }

    if let Some(database) = url.get_dbname() {
        config.dbname(database);
    }

    if let Some(options) = url.get_options() {
        config.options(options);
    }

    if let Some(timeout) = url.get_connect_timeout() {
        config.connect_timeout(*timeout);
    }

    config
        .application_name(url.get_application_name().unwrap_or("nats-ring"))
        .ssl_mode(url.get_ssl_mode())
        .ssl_negotiation(url.get_ssl_negotiation())
        .channel_binding(url.get_channel_binding())
        .target_session_attrs(url.get_target_session_attrs())
        .load_balance_hosts(url.get_load_balance_hosts());

    copy_keepalives(url, &mut config);
    config
}

fn copy_keepalives(url: &Config, config: &mut Config) {
    // The library does not tell its default apart from a value in the URL.
    let idle = Some(url.get_keepalives_idle()).filter(|idle| *idle != Config::new().get_keepalives_idle());
    let idle = idle.unwrap_or(KEEPALIVE_INTERVAL);
    let interval = url.get_keepalives_interval().unwrap_or(KEEPALIVE_INTERVAL);
    let retries = url.get_keepalives_retries().filter(|retries| *retries > 0).unwrap_or(KEEPALIVE_RETRIES);

    // On Linux this timeout overrides the number of keepalives, so by default it follows from them.
    let keepalive_timeout = idle.saturating_add(interval.saturating_mul(retries));

    config
        .keepalives(url.get_keepalives())
        .keepalives_idle(idle)
        .keepalives_interval(interval)
        .keepalives_retries(retries)
        .tcp_user_timeout(url.get_tcp_user_timeout().copied().unwrap_or(keepalive_timeout));
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn each_host_has_all_settings_of_the_url() {
        let url = |hosts: &str| {
            format!(
                "postgres://app:secret@{hosts}/shop?options=-cx&application_name=app&connect_timeout=7&sslmode=require\
                 &sslnegotiation=direct&channel_binding=require&target_session_attrs=read-write&keepalives=0\
                 &load_balance_hosts=random&keepalives_idle=1&keepalives_interval=2&keepalives_retries=9\
                 &tcp_user_timeout=4000"
            )
        };

        let hosts = Host::all_of(&url("a:1,b").parse::<Config>().unwrap()).unwrap();
        assert_eq!(hosts[0].config, url("a:1").parse::<Config>().unwrap());
        assert_eq!(hosts[1].config, url("b").parse::<Config>().unwrap());
    }

    #[test]
    fn the_default_tcp_timeout_does_not_cut_the_keepalives_of_the_url_short() {
        let hosts = Host::all_of(&"postgres://a/shop?keepalives_idle=60".parse::<Config>().unwrap()).unwrap();
        assert_eq!(hosts[0].config.get_tcp_user_timeout(), Some(&Duration::from_secs(70)));
    }
}
