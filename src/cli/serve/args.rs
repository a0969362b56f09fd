//! A node's flags, and the validation of its settings.

use clap::Args;

use super::memory_limit::{self, ContainerUse};
use super::token_file::TokenFile;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::setting_flags::{SettingArgs, setting_flags};
use crate::config::parse::{self, quoted};
use crate::config::{Config, ConfigError, ResolvedSettings, SETTINGS, SettingOrigin, SettingScope};
use crate::http::{BrowserPolicy, BrowserPolicyError};

#[derive(Args)]
#[command(args(setting_flags(|setting| setting.scope != SettingScope::Sidecar)))]
pub(in crate::cli) struct ServeArgs {
    #[command(flatten)]
    settings: SettingArgs,
}

impl ServeArgs {
    pub(in crate::cli) fn resolve(self) -> Result<ResolvedSettings, ConfigError> {
        let SettingArgs(sources) = self.settings;

        sources.resolve()
    }
}

/// A cache node that is started with a sidecar's settings file would join the sidecars' ring.
pub(in crate::cli) fn reject_sidecar_settings(settings: &ResolvedSettings) -> Result<(), CliError> {
    for setting in SETTINGS.iter().filter(|setting| setting.scope == SettingScope::Sidecar) {
        if matches!(settings.origin(setting.name), Some(SettingOrigin::File | SettingOrigin::Flag(_))) {
            let message = format!("{} applies only to sidecars: run 'nats-ring sidecar', or remove it", setting.name);
            return Err(CliError::new(Code::Usage, message));
        }
    }

    Ok(())
}

/// The default of `--memory`, if the container's limit lowers it.
pub(in crate::cli) fn container_memory(
    settings: &ResolvedSettings,
    container: ContainerUse,
) -> Result<Option<String>, ConfigError> {
    let near_cache_bytes = settings.optional("near-cache", parse::near_cache)?;

    Ok(memory_limit::container_default(near_cache_bytes.unwrap_or(0), container))
}

/// Validates the settings and applies the defaults.
pub(in crate::cli) fn node_config(settings: &ResolvedSettings, container: ContainerUse) -> Result<Config, ConfigError> {
    settings.check_sources()?;

    let mut config = Config::new(settings)?;
    if settings.text("memory")?.is_none()
        && let Some(memory) = container_memory(settings, container)?
    {
        config.memory_bytes = parse::checked("memory", &memory, parse::memory)?;
    }

    check_exposure(&config)?;
    browser_policy(&config)?;
    TokenFile::open(&config)?;

    Ok(config)
}

fn check_exposure(config: &Config) -> Result<(), ConfigError> {
    if config.http.ip().to_canonical().is_loopback() || config.has_login() || config.is_unprotected {
        return Ok(());
    }

    let remedy = "without a login, anyone who can reach this address could read, change and delete all data; set \
                  --http-tokens, --http-token, or --http-user and --http-password, or allow that with --unprotected";

    Err(ConfigError::invalid("http", config.http.to_string(), remedy))
}

/// The policy that `--cors-origin` and `--allowed-host` describe.
///
/// # Errors
/// [`ConfigError::Invalid`] for the first invalid origin or name.
pub(super) fn browser_policy(config: &Config) -> Result<BrowserPolicy, ConfigError> {
    let invalid =
        |field, given: &str, error: BrowserPolicyError| ConfigError::invalid(field, quoted(given), error.to_string());

    let mut policy = BrowserPolicy::default();
    for origin in &config.cors_origins {
        policy = policy.allow_origin(origin).map_err(|error| invalid("cors-origin", origin, error))?;
    }

    // A page that reaches the node by DNS rebinding has no login.
    let accepts_any_name = config.allowed_hosts.is_empty() && (config.has_login() || config.is_unprotected);

    for name in config.allowed_hosts.iter().map(String::as_str).chain(accepts_any_name.then_some("*")) {
        policy = policy.allow_host(name).map_err(|error| invalid("allowed-host", name, error))?;
    }

    Ok(policy)
}
