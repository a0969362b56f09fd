//! Reads a `nats` CLI context as the source of settings with the lowest precedence.
//!
//! The file is `$XDG_CONFIG_HOME/nats/context/<name>.json`, or the same path under `~/.config`. A context with
//! unsupported fields is rejected, because applying part of it could connect to the wrong server or as the wrong user.
//! The context chosen with `nats context select` is ignored: a node's connection must be specified explicitly.

use std::path::PathBuf;

use serde::Deserialize;

use super::context_values;
use super::error::ConfigError;
use super::nats_settings::NatsSettings;
use crate::host::{redact, text_file};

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

/// Fills the unset values from the context that `given` names, if any.
///
/// # Errors
/// Returns [`ConfigError::Context`] if the context cannot be used.
pub(crate) fn with_context(given: NatsSettings) -> Result<NatsSettings, ConfigError> {
    let from_context = context_below(&given)?;

    Ok(given.or(from_context))
}

/// The values of the context that `upper` names, if any. They include no login that would conflict with its own.
pub(super) fn context_below(upper: &NatsSettings) -> Result<NatsSettings, ConfigError> {
    upper.get("context").map_or_else(|| Ok(NatsSettings::default()), |name| read(&name, upper))
}

/// Reads the named context as the layer below `upper`.
fn read(name: &str, upper: &NatsSettings) -> Result<NatsSettings, ConfigError> {
    let context_error = |reason: String| ConfigError::Context { name: redact::value(name), reason };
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

    context.settings(upper).map_err(context_error)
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
        let use_file_hint = "set both user_jwt and user_seed, or use --nats-creds";
        let direct_server_hint = "use --nats to connect directly to a server in that JetStream domain or account";
        let unsupported = [
            (!self.socks_proxy.is_empty(), "socks_proxy", "use --nats with directly reachable servers"),
            (!self.nsc.is_empty(), "nsc", "write the credentials to a file with 'nsc generate creds'"),
            (!self.user_jwt.is_empty() && self.user_seed.is_empty(), "user_jwt alone", use_file_hint),
            (!self.user_seed.is_empty() && self.user_jwt.is_empty(), "user_seed alone", use_file_hint),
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

    /// Skips the references that `upper` overrides, because they need not resolve on this machine.
    fn settings(self, upper: &NatsSettings) -> Result<NatsSettings, String> {
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let mut settings = self.login(upper)?;

        for (name, field, text) in
            [("nats-ca", "ca", &self.ca), ("nats-cert", "cert", &self.cert), ("nats-key", "key", &self.key)]
        {
            if !upper.has(name) {
                settings.set(name, non_empty(resolve(field, text, context_values::path)?));
            }
        }

        settings.set("nats", non_empty(self.url));
        settings.set("nats-tls-first", self.tls_first.then(|| true.to_string()));
        settings.set("nats-inbox-prefix", non_empty(self.inbox_prefix));

        Ok(settings)
    }

    /// If several authentication methods are set, picks the same one as the `nats` CLI.
    fn login(&self, upper: &NatsSettings) -> Result<NatsSettings, String> {
        let mut login = NatsSettings::default();
        let upper_has_user = upper.has("nats-user") || upper.has("nats-password");
        if upper.has_token_or_file() || upper_has_user && self.user.is_empty() {
            return Ok(login);
        }

        if !self.user.is_empty() {
            login.set("nats-user", self.user.clone());

            if !upper.has("nats-password") {
                // A user without a password has an empty one.
                login.set("nats-password", resolve("password", &self.password, context_values::secret)?);
            }
        } else if !self.creds.is_empty() {
            login.set("nats-creds", resolve("creds", &self.creds, context_values::credentials_file)?);
        } else if !self.nkey.is_empty() {
            login.set("nats-nkey", resolve("nkey", &self.nkey, context_values::credentials_file)?);
        } else if !self.user_jwt.is_empty() {
            let jwt = resolve("user_jwt", &self.user_jwt, context_values::secret)?;
            let seed = resolve("user_seed", &self.user_seed, context_values::secret)?;
            let creds = creds_block("NATS USER JWT", &jwt) + &creds_block("USER NKEY SEED", &seed);

            login.set("nats-creds", text_file::embed(&creds));
        } else if !self.token.is_empty() {
            login.set("nats-token", resolve("token", &self.token, context_values::secret)?);
        }

        Ok(login)
    }
}

/// Resolves a field's value, and names the field in the error.
fn resolve(field: &str, text: &str, resolver: fn(&str) -> Result<String, String>) -> Result<String, String> {
    resolver(text).map_err(|reason| format!("{field}: {reason}"))
}

/// Formats one part of a `.creds` file. A value from a file may already have the marker lines.
fn creds_block(label: &str, value: &str) -> String {
    if value.contains("-----BEGIN") {
        return format!("{value}\n");
    }

    format!("-----BEGIN {label}-----\n{}\n------END {label}------\n", value.trim())
}
