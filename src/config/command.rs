//! Keeps the nodes' settings file from redirecting a command that names its own connection.

use super::error::ConfigError;
use super::layers::{ResolvedSettings, SettingOrigin, SettingSources, is_login};
use super::setting::SettingGroup;
use super::{nats_context, parse};
use crate::host::redact;

/// Resolves the settings of a command that connects to a ring. Also returns a warning, if one is due.
///
/// # Errors
/// Fails if the settings file is needed and cannot be used, or if it is unclear which servers are meant.
pub(crate) fn resolve_for_command(sources: SettingSources) -> Result<(ResolvedSettings, Option<String>), ConfigError> {
    let names_its_ring = sources.gives("platform") && (sources.gives("nats") || sources.gives("context"));
    let mut settings = match sources.clone().resolve() {
        Err(error) if names_its_ring => {
            let without_file = SettingSources { file: None, ..sources }.resolve()?;
            return Ok((without_file, Some(format!("{error}; continuing without it"))));
        }
        resolved => resolved?,
    };

    // A context only fills gaps, so `invalidate --context staging` would otherwise go to the file's servers.
    if sources.flags.contains_key("context") {
        settings.ignore_in_file(|setting| setting.group == SettingGroup::Nats);
    }

    let has_login_in_url = sources.gives("nats") && settings.text("nats")?.is_some_and(|urls| urls.contains('@'));
    if has_login_in_url {
        settings.ignore_in_file(|setting| {
            setting.name == "context" || setting.group == SettingGroup::Nats && is_login(setting)
        });
    }

    let warning = check_context(&settings)?;
    Ok((settings, warning))
}

/// Reports servers from a lower source that override those of a context from a higher one.
fn check_context(settings: &ResolvedSettings) -> Result<Option<String>, ConfigError> {
    match (settings.origin("context"), settings.origin("nats")) {
        (Some(SettingOrigin::Variable(variable)), Some(SettingOrigin::File)) if has_other_servers(settings)? => {
            Err(ConfigError::Context {
                name: redact::value(&settings.text("context")?.unwrap_or_default()),
                reason: format!(
                    "{variable} and the settings file name different servers; choose with --context or --nats"
                ),
            })
        }
        (Some(SettingOrigin::Flag(flag)), Some(SettingOrigin::Variable(variable))) if has_other_servers(settings)? => {
            Ok(Some(format!("using the servers in {variable}, not those of {flag}")))
        }
        _ => Ok(None),
    }
}

/// Whether the context names servers, and none of them is among those of `nats`.
fn has_other_servers(settings: &ResolvedSettings) -> Result<bool, ConfigError> {
    let of_context = nats_context::context_below(&settings.nats()?)?.get("nats");
    let Some(of_context) = parse::optional("nats", of_context, parse::servers)? else { return Ok(false) };

    let in_use = settings.value("nats", parse::servers)?;
    Ok(!of_context.iter().any(|url| in_use.iter().any(|other| address(url) == address(other))))
}

/// The URL without its scheme and login.
fn address(url: &str) -> Option<&str> {
    url.trim_end_matches('/').rsplit(['/', '@']).next()
}
