//! Validated options, in the form that every attempt to connect uses.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{AuthError, ServerAddr};

use super::login::Login;
use super::tls_context::TlsContext;
use super::{ConnectError, ConnectOptions, Credentials, Tls, reconnect_delay};

/// [`ConnectOptions`] with their URLs parsed and their files checked.
pub(in crate::connect) struct ResolvedOptions {
    pub(in crate::connect) options: ConnectOptions,
    /// The configured servers, without credentials.
    pub(in crate::connect) addresses: Vec<ServerAddr>,
    pub(in crate::connect) credentials: Credentials,
    /// The JetStream domain that the URLs name.
    pub(in crate::connect) domain: Option<String>,
    pub(in crate::connect) login: Arc<Login>,
    pub(in crate::connect) tls: Arc<TlsContext>,
    /// Whether the client uses `tls` instead of its own TLS setup.
    client_uses_tls_context: bool,
}

impl ResolvedOptions {
    pub(in crate::connect) async fn new(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let (addresses, credentials) = options.resolve()?;
        let domain = options.domain()?;

        // If one URL requires TLS, require it for all servers, including those discovered through that one.
        let required = options.tls.required || addresses.iter().any(ServerAddr::tls_required);
        let tls = Tls { required, ..options.tls.clone() };
        let tls = TlsContext::new(tls, &addresses);

        let client_uses_tls_context = if tls.settings().has_files() {
            let settings = tls.settings().clone();
            let check = move || settings.check_files().map(|()| can_client_use_tls_context(&settings));
            tokio::task::spawn_blocking(check).await.map_err(|error| ConnectError::Client(error.to_string()))??
        } else {
            true
        };

        tls.load().await.map_err(ConnectError::Client)?;
        let login = Arc::new(Login::new(&credentials).await?);
        Ok(Self { options: options.clone(), addresses, credentials, domain, login, tls, client_uses_tls_context })
    }

    /// Whether TLS is required, and the client library reads the system's certificates before each handshake. It skips
    /// them only if it has a CA file and uses its own TLS setup.
    pub(in crate::connect) fn client_reads_system_certificates(&self) -> bool {
        self.tls.settings().is_required() && self.client_uses_tls_context
    }

    /// Only pings can close a connection whose socket is full. With another server to go to, they must do so in time
    /// for requests to be retried.
    fn ping_interval(&self) -> Duration {
        let interval = self.options.ping_interval;
        let is_default = interval == ConnectOptions::new([""]).ping_interval;

        if is_default && self.addresses.len() > 1 { interval / 2 } else { interval }
    }

    /// Builds the `async_nats` options, except those that need per-connection state.
    pub(in crate::connect) fn client_options(&self) -> Result<async_nats::ConnectOptions, ConnectError> {
        let options = &self.options;
        let login = Arc::clone(&self.login);
        let authenticate = move |nonce: Vec<u8>| {
            let login = Arc::clone(&login);
            async move { login.auth(&nonce).await.map_err(AuthError::new) }
        };

        let reconnect_delay_max = options.reconnect_delay_max;
        let mut client_options = async_nats::ConnectOptions::with_auth_callback(authenticate)
            .name(&options.name)
            .connection_timeout(options.connection_timeout)
            .ping_interval(self.ping_interval())
            .retain_servers_order()
            .subscription_capacity(options.subscription_capacity)
            .reconnect_delay_callback(move |attempt| reconnect_delay(attempt, reconnect_delay_max));

        if let Some(prefix) = &options.inbox_prefix {
            client_options = client_options.custom_inbox_prefix(prefix);
        }

        let client_options = self.tls.settings().apply_to(client_options);

        if !self.client_uses_tls_context {
            return Ok(client_options);
        }

        let config = self.tls.client_config().map_err(ConnectError::Client)?;
        Ok(client_options.tls_client_config(config))
    }

    /// Reads the TLS files again before the client connects, unless the client does that itself.
    pub(in crate::connect) async fn reload_client_tls(&self) {
        if self.client_uses_tls_context {
            self.tls.reload().await;
        }
    }
}

/// Given a configuration, the client reads the system's certificates even if it needs none, and fails if it cannot. It
/// must then read the files itself, and accepts only UTF-8 without a byte order mark, and none of the certificates that
/// `host::certificate` describes. Blocks on the file system.
fn can_client_use_tls_context(settings: &Tls) -> bool {
    settings.ca_file.is_none() || rustls_native_certs::load_native_certs().errors.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_runtime_keeps_running_while_a_tls_file_blocks() {
        let folder = tempfile::tempdir().unwrap();
        let pipe = folder.path().join("ca.pem");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().unwrap().success());

        let (runtime_ran, wait_for_runtime) = std::sync::mpsc::sync_channel(1);
        let mut options = ConnectOptions::new(["tls://127.0.0.1"]);
        options.tls.ca_file = Some(pipe.clone());

        // Reading the pipe blocks until this thread writes to it.
        let writer = std::thread::spawn(move || {
            let has_run = wait_for_runtime.recv_timeout(Duration::from_secs(30)).is_ok();
            std::fs::write(pipe, "not a certificate").unwrap();
            has_run
        });

        let (resolved, _) = futures::join!(ResolvedOptions::new(&options), async { runtime_ran.send(()) });
        assert!(matches!(resolved, Err(ConnectError::TlsFile { .. })));
        assert!(writer.join().unwrap(), "the file was read on the runtime's thread");
    }
}
