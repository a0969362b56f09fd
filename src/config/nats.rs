//! NATS settings shared by all commands: servers, credentials and TLS.
//!
//! [`NatsConfig`] is built from the merged settings. Unset values come from the named `nats` CLI context, if any.
//! Invalid values give a [`ConfigError`].

use std::fmt;
use std::path::PathBuf;

use super::error::ConfigError;
use super::nats_settings::NatsSettings;
use super::{nats_context, parse};
use crate::host::text_file;

/// Credentials for NATS.
#[derive(Clone, Default, PartialEq, Eq)]
pub enum NatsLogin {
    /// No credentials, other than any in the server URLs.
    #[default]
    None,
    /// User name and password.
    UserPassword {
        /// The user name.
        user: String,
        /// The password.
        password: String,
    },
    /// A token.
    Token(String),
    /// A `.creds` file: JWT and seed. If a context embeds the file, the path is a `data:` URI and must not be logged.
    CredsFile(PathBuf),
    /// A file that holds an nkey seed. It may be embedded in the same way.
    NkeySeedFile(PathBuf),
}

impl fmt::Debug for NatsLogin {
    /// Names the kind, never the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::UserPassword { .. } => "user and password",
            Self::Token(_) => "token",
            Self::CredsFile(_) => "creds file",
            Self::NkeySeedFile(_) => "nkey seed file",
        })
    }
}

/// TLS settings in addition to `tls://` in the server URLs. Setting any of them makes TLS mandatory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NatsTls {
    /// CA certificates to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Client certificate and private key files.
    pub client_certificate: Option<(PathBuf, PathBuf)>,
    /// Whether to start the TLS handshake before the server sends `INFO`.
    pub first: bool,
}

/// Validated NATS connection settings.
#[derive(Clone, PartialEq, Eq)]
pub struct NatsConfig {
    /// Server URLs, all of one NATS deployment.
    pub servers: Vec<String>,
    /// Credentials.
    pub login: NatsLogin,
    /// TLS settings.
    pub tls: NatsTls,
    /// Prefix of reply subjects. Defaults to `_INBOX`.
    pub inbox_prefix: Option<String>,
}

impl fmt::Debug for NatsConfig {
    /// Leaves out the servers' URLs: they may hold a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsConfig")
            .field("login", &self.login)
            .field("tls", &self.tls)
            .field("inbox_prefix", &self.inbox_prefix)
            .finish_non_exhaustive()
    }
}

impl NatsConfig {
    /// Validates only the NATS settings, and reads the context if one is named.
    ///
    /// # Errors
    /// Returns a [`ConfigError`] for the first invalid setting.
    pub(crate) fn new(settings: NatsSettings) -> Result<Self, ConfigError> {
        let settings = nats_context::with_context(settings)?;
        let client_certificate = match (settings.get("nats-cert"), settings.get("nats-key")) {
            (Some(certificate), Some(key)) => {
                Some((parse::key_file("nats-cert", &certificate)?, parse::key_file("nats-key", &key)?))
            }
            (None, None) => None,
            _ => return Err(ConfigError::HalfCertificate),
        };

        let tls = NatsTls {
            ca_file: settings.get("nats-ca").as_deref().map(|file| parse::key_file("nats-ca", file)).transpose()?,
            client_certificate,
            first: parse::setting("nats-tls-first", settings.get("nats-tls-first"), parse::boolean)?,
        };

        Ok(Self {
            login: login(&settings)?,
            tls,
            inbox_prefix: parse::optional("nats-inbox-prefix", settings.get("nats-inbox-prefix"), parse::inbox_prefix)?,
            servers: parse::setting("nats", settings.get("nats"), parse::servers)?,
        })
    }
}

/// Returns the credentials. At most one authentication method may be set, and it must be complete.
fn login(settings: &NatsSettings) -> Result<NatsLogin, ConfigError> {
    let user = match (settings.get("nats-user"), settings.get("nats-password")) {
        (Some(user), Some(password)) => Some(NatsLogin::UserPassword { user, password }),
        (None, None) => None,
        _ => return Err(ConfigError::Credentials("set both nats-user and nats-password")),
    };

    let token = settings.get("nats-token").map(NatsLogin::Token);
    let file = |field, text: &str| {
        if text_file::is_embedded(text.as_ref()) { Ok(text.into()) } else { parse::key_file(field, text) }
    };

    let creds = settings
        .get("nats-creds")
        .as_deref()
        .map(|text| file("nats-creds", text).map(NatsLogin::CredsFile))
        .transpose()?;
    let nkey = settings
        .get("nats-nkey")
        .as_deref()
        .map(|text| file("nats-nkey", text).map(NatsLogin::NkeySeedFile))
        .transpose()?;
    let mut methods = [user, token, creds, nkey].into_iter().flatten();

    match (methods.next(), methods.next()) {
        (method, None) => Ok(method.unwrap_or_default()),
        _ => Err(ConfigError::Credentials(
            "set only one of nats-user (with nats-password), nats-token, nats-creds and nats-nkey",
        )),
    }
}
