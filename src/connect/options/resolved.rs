//! Validated options, in the form that every attempt to connect uses.

use std::sync::Arc;

use async_nats::{AuthError, ServerAddr};

use super::login::Login;
use super::tls_context::TlsContext;
use super::{ConnectError, ConnectOptions, Credentials, Tls, reconnect_delay};
use crate::host::pem;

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
}

impl ResolvedOptions {
    pub(in crate::connect) async fn new(options: &ConnectOptions) -> Result<Self, ConnectError> {
        let ((addresses, credentials), domain) = (options.resolve()?, options.domain()?);
        // If one URL requires TLS, require it for all servers, including those discovered through that one.
        let required = options.tls.required || addresses.iter().any(ServerAddr::tls_required);
        let tls = Tls { required, ..options.tls.clone() };
        tls.check_files()?;
        let tls = TlsContext::new(tls, &addresses);
        tls.load().await.map_err(ConnectError::Client)?;
        let login = Arc::new(Login::new(&credentials).await?);
        Ok(Self { options: options.clone(), addresses, credentials, domain, login, tls })
    }

    /// Builds the `async_nats` options, except those that need per-connection state.
    pub(in crate::connect) fn client_options(&self) -> Result<async_nats::ConnectOptions, ConnectError> {
        let (options, login) = (&self.options, Arc::clone(&self.login));
        let authenticate = move |nonce: Vec<u8>| {
            let login = Arc::clone(&login);
            async move { login.auth(&nonce).await.map_err(AuthError::new) }
        };
        let reconnect_delay_max = options.reconnect_delay_max;
        let mut client_options = async_nats::ConnectOptions::with_auth_callback(authenticate)
            .name(&options.name)
            .connection_timeout(options.connection_timeout)
            .ping_interval(options.ping_interval)
            .subscription_capacity(options.subscription_capacity)
            .reconnect_delay_callback(move |attempt| reconnect_delay(attempt, reconnect_delay_max));
        if let Some(prefix) = &options.inbox_prefix {
            client_options = client_options.custom_inbox_prefix(prefix);
        }
        let client_options = self.tls.settings().apply_to(client_options);
        if !self.client_needs_tls_context() {
            return Ok(client_options);
        }
        let tls = Arc::clone(&self.tls);
        // The client's only hook before a connection attempt. `None` leaves the choice of server to the client.
        let reload = move |_, _| {
            let tls = Arc::clone(&tls);
            async move {
                tls.reload().await;
                None
            }
        };
        let config = self.tls.client_config().map_err(ConnectError::Client)?;
        Ok(client_options.tls_client_config(config).reconnect_to_server_callback(reload))
    }

    /// Whether the client's own TLS setup falls short: it checks a discovered server only against its address, and
    /// cannot parse a PEM file that starts with a byte order mark.
    fn client_needs_tls_context(&self) -> bool {
        let settings = self.tls.settings();
        // Given a configuration, the client reads the system's certificates even if it needs none, and fails if it
        // cannot.
        let would_fail = || settings.ca_file.is_some() && !rustls_native_certs::load_native_certs().errors.is_empty();
        settings.files().any(|file| pem::has_bom(file)) || (self.tls.dns_names().next().is_some() && !would_fail())
    }
}
