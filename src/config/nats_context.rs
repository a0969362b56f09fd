//! Reads a `nats` CLI context as the source of [`Settings`] with the lowest precedence.
//!
//! The file is `$XDG_CONFIG_HOME/nats/context/<name>.json`, or the same path under `~/.config`. A context with
//! unsupported fields is rejected, because applying part of it could connect to the wrong server or as the wrong user.
//! The context chosen with `nats context select` is ignored: a node's connection must be specified explicitly.

use std::path::PathBuf;

use serde::Deserialize;

use super::error::ConfigError;
use super::settings::Settings;
use crate::host::text_file;

/// File format of `nats context`, without the fields that do not affect the connection.
#[derive(Deserialize, Default)]
#[serde(default)]
struct Context {
    url: String,
    user: String,
    password: String,
    token: String,
    creds: String,
    nkey: String,
    cert: String,
    key: String,
    ca: String,
    inbox_prefix: String,
    tls_first: bool,
    socks_proxy: String,
    nsc: String,
    user_jwt: String,
    user_seed: String,
    jetstream_domain: String,
    jetstream_api_prefix: String,
    windows_cert_store: String,
}

/// Prefixes of references to externally stored secrets.
const SECRET_REF_PREFIXES: [&str; 3] = ["op://", "nsc://", "env://"];

/// Reads the named context as a settings layer.
pub(super) fn read(name: &str) -> Result<Settings, ConfigError> {
    let context_error = |reason: String| ConfigError::Context { name: name.to_owned(), reason };
    let file = context_path(name).map_err(context_error)?;
    let text = text_file::read(&file).map_err(|error| {
        context_error(format!("{}: {error}; 'nats context ls' lists the available contexts", file.display()))
    })?;
    // Report only the line and column, because an excerpt could contain a password.
    let context: Context = serde_json::from_str(&text)
        .map_err(|error| context_error(format!("{}: {}", file.display(), describe_error(&error))))?;
    if let Some((field, alternative)) = context.unsupported_field() {
        return Err(context_error(format!("{field} is not supported; {alternative}")));
    }
    Ok(context.settings())
}

/// Describes a parse error without quoting the file.
fn describe_error(error: &serde_json::Error) -> String {
    let problem = if error.is_data() { "a field has the wrong type" } else { "invalid JSON" };
    format!("{problem} (line {}, column {})", error.line(), error.column())
}

fn context_path(name: &str) -> Result<PathBuf, String> {
    if name.is_empty() || name.contains("..") || name.contains(['/', '\\']) {
        return Err("expected a context name as listed by 'nats context ls'".to_owned());
    }
    let config = std::env::var_os("XDG_CONFIG_HOME").filter(|path| !path.is_empty()).map(PathBuf::from);
    let config = config.or_else(|| std::env::home_dir().map(|home| home.join(".config")));
    let config = config.ok_or("cannot locate contexts: set XDG_CONFIG_HOME or HOME")?;
    Ok(config.join("nats/context").join(format!("{name}.json")))
}

impl Context {
    /// Returns the first unsupported field that is set, and the suggested alternative.
    fn unsupported_field(&self) -> Option<(&'static str, &'static str)> {
        let use_file_hint = "put the secret in a file and use --nats-creds or --nats-nkey";
        let direct_server_hint = "use --nats to connect directly to a server in that JetStream domain or account";
        let unsupported = [
            (!self.socks_proxy.is_empty(), "socks_proxy", "use --nats with directly reachable servers"),
            (!self.nsc.is_empty(), "nsc", "write the credentials to a file with 'nsc generate creds'"),
            (!self.user_jwt.is_empty(), "user_jwt", use_file_hint),
            (!self.user_seed.is_empty(), "user_seed", use_file_hint),
            (is_secret_ref(&self.creds), "creds", use_file_hint),
            (is_secret_ref(&self.nkey), "nkey", use_file_hint),
            (!self.jetstream_domain.is_empty(), "jetstream_domain", direct_server_hint),
            (!self.jetstream_api_prefix.is_empty(), "jetstream_api_prefix", direct_server_hint),
            (
                !self.windows_cert_store.is_empty(),
                "windows_cert_store",
                "use PEM files with --nats-cert and --nats-key",
            ),
        ];
        unsupported.into_iter().find(|(is_set, ..)| *is_set).map(|(_, field, alternative)| (field, alternative))
    }

    /// If several authentication methods are set, picks the same one as the `nats` CLI.
    fn settings(self) -> Settings {
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let mut settings = Settings {
            nats: non_empty(self.url),
            nats_ca: non_empty(self.ca),
            nats_cert: non_empty(self.cert),
            nats_key: non_empty(self.key),
            nats_tls_first: self.tls_first.then(|| true.to_string()),
            nats_inbox_prefix: non_empty(self.inbox_prefix),
            ..Settings::default()
        };
        if let Some(user) = non_empty(self.user) {
            // A user without a password has an empty one.
            (settings.nats_user, settings.nats_password) = (Some(user), Some(self.password));
        } else if let Some(creds) = non_empty(self.creds) {
            settings.nats_creds = Some(creds);
        } else if let Some(nkey) = non_empty(self.nkey) {
            settings.nats_nkey = Some(nkey);
        } else {
            settings.nats_token = non_empty(self.token);
        }
        settings
    }
}

fn is_secret_ref(text: &str) -> bool {
    SECRET_REF_PREFIXES.iter().any(|prefix| text.starts_with(prefix))
}
