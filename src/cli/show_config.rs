//! `nats-ring config`: checks a node's settings without connecting to anything, and prints each with its source.

use std::io::{self, Write as _};
use std::path::Path;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, ColorChoice};
use serde_json::json;

use super::common::setting_flags::setting_flags;
use super::serve::{self, ServeArgs, stores};
use super::sidecar::SidecarConfig;
use crate::cli::common::exit::CliError;
use crate::cli::common::output::{CommandResult, Output, Stop, Table, one_line};
use crate::cli::common::{login, runtime};
use crate::config::{
    Config, NatsSettings, ResolvedSettings, SETTINGS, Setting, SettingOrigin, SettingScope, StoreSettings,
    variable_name, with_context,
};
use crate::host::{redact, text_file};
use crate::node::StartError;

/// Shown in place of a secret.
const MASK: &str = "********";

pub(in crate::cli) const EXAMPLES: &str = "\
Takes the same flags, variables and settings file as a node. Exits with 2 if a setting is invalid or
a file that it names cannot be used. Connects to nothing, and masks secrets.

Examples:
  nats-ring config --config ring.toml
  nats-ring config --context prod --json";

#[derive(Args)]
#[command(args(setting_flags(|setting| setting.scope == SettingScope::Sidecar)))]
#[command(mut_arg("setting:worker", |flag| flag.help("The worker's address, to check a sidecar's settings")))]
pub(in crate::cli) struct ConfigArgs {
    /// Print one JSON document
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    serve: ServeArgs,
}

/// Where a value comes from.
#[derive(Clone)]
struct SettingSource {
    /// `flag`, `variable`, `file`, `context`, `container` or `default`.
    kind: &'static str,
    /// The name of the flag, variable, file or context.
    origin: Option<String>,
}

const DEFAULT: SettingSource = SettingSource { kind: "default", origin: None };

struct SettingRow {
    name: String,
    /// Without secrets. `None` if the setting is unset and has no fixed default.
    value: Option<String>,
    source: SettingSource,
}

/// Prints the settings. `matches` are those from which `args` was parsed.
///
/// # Errors
/// The [`CliError`] with which a node would refuse these settings.
pub(in crate::cli) fn run(args: ConfigArgs, matches: &ArgMatches, mut warnings: Vec<String>) -> Result<(), CliError> {
    let file_source = match matches.value_source("config") {
        Some(ValueSource::CommandLine) => SettingSource { kind: "flag", origin: Some("--config".to_owned()) },
        Some(_) => SettingSource { kind: "variable", origin: Some(variable_name("config")) },
        None => DEFAULT,
    };

    // A warning may explain the error.
    let rows = checked_rows(args.serve, file_source, &mut warnings);
    for warning in &warnings {
        let _ = writeln!(io::stderr(), "nats-ring: {warning}");
    }
    match print(&rows?, &warnings, Output::stdout(args.json, ColorChoice::Auto)) {
        Ok(()) | Err(Stop::PipeClosed) => Ok(()),
        Err(Stop::Failed(failure)) => Err(failure),
    }
}

fn checked_rows(
    args: ServeArgs,
    file_source: SettingSource,
    warnings: &mut Vec<String>,
) -> Result<Vec<SettingRow>, CliError> {
    let mut settings = args.resolve()?;
    let is_sidecar = is_sidecar(&settings);
    if is_sidecar {
        SidecarConfig::add_defaults(&mut settings)?;
        SidecarConfig::new(&settings)?;
    } else {
        serve::reject_sidecar_settings(&settings)?;
    }

    let config = serve::node_config(&settings, serve::ContainerUse::Node)?;
    warnings.extend(check_files(&config)?);

    let with_context = with_context(settings.nats()?)?;
    let mut rows =
        vec![SettingRow { name: "config".to_owned(), value: from_file(&settings).origin, source: file_source }];
    for setting in SETTINGS.iter().filter(|setting| is_sidecar || setting.scope != SettingScope::Sidecar) {
        rows.push(setting_row(setting, &settings, &with_context)?);
    }

    let from_file = from_file(&settings);
    for (index, (settings, store)) in settings.stores.iter().zip(&config.stores).enumerate() {
        let database = stores::check(store)?;
        rows.extend(StoreSettings::NAMES.map(|name| {
            let given = if name == "url" { Some(database.as_str()) } else { settings.get(name) };
            SettingRow {
                name: format!("store[{index}].{name}"),
                value: given.or(StoreSettings::default_value(name)).map(str::to_owned),
                source: if given.is_some() { from_file.clone() } else { DEFAULT },
            }
        }));
    }
    Ok(rows)
}

fn is_sidecar(settings: &ResolvedSettings) -> bool {
    match settings.origin("worker") {
        // A cache node ignores the variable, which may be meant for another process.
        Some(SettingOrigin::Variable(_)) => SidecarConfig::new(settings).is_ok(),
        origin => origin.is_some(),
    }
}

/// Checks the URLs and files that a node first uses when it starts. Returns warnings.
fn check_files(config: &Config) -> Result<Vec<String>, CliError> {
    let options = login::connect_options(&config.nats, config.wait)?;
    runtime::block_on(async { Ok::<_, CliError>(options.check().await?) })?;

    serve::http_tls(config)?;

    if let Some(folder) = &config.data_dir {
        check_creatable(folder).map_err(|error| StartError::data_dir(folder, &error))?;
    }

    #[cfg(feature = "otlp-exporter")]
    if let Some(url) = &config.otlp {
        return serve::otlp::check(url);
    }

    Ok(Vec::new())
}

/// Checks that this user can create files in `folder`, or else in the nearest directory above it that exists. The probe
/// is a file without a name, so nothing is left behind.
fn check_creatable(folder: &Path) -> io::Result<()> {
    for path in folder.ancestors() {
        match path.symlink_metadata() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            found => return found.and_then(|_| tempfile::tempfile_in(path)).map(drop),
        }
    }

    tempfile::tempfile_in(".").map(drop)
}

fn from_file(settings: &ResolvedSettings) -> SettingSource {
    SettingSource { kind: "file", origin: settings.file.as_ref().map(|path| path.display().to_string()) }
}

/// `with_context` has the settings after the NATS context has filled their gaps.
fn setting_row(
    setting: &Setting,
    settings: &ResolvedSettings,
    with_context: &NatsSettings,
) -> Result<SettingRow, CliError> {
    let name = setting.name.to_owned();
    let Some(value) = settings.text(&name)?.or_else(|| with_context.get(&name)) else {
        return default_row(setting, settings);
    };

    let source = match settings.origin(&name) {
        Some(SettingOrigin::Flag(flag)) => SettingSource { kind: "flag", origin: Some(flag) },
        Some(SettingOrigin::Variable(variable)) => SettingSource { kind: "variable", origin: Some(variable) },
        Some(SettingOrigin::File) => from_file(settings),
        None => SettingSource { kind: "context", origin: with_context.get("context") },
    };

    Ok(SettingRow { name, value: Some(masked(setting, &value)), source })
}

fn default_row(setting: &Setting, settings: &ResolvedSettings) -> Result<SettingRow, CliError> {
    let name = setting.name.to_owned();

    if name == "memory"
        && let Some(memory) = serve::container_memory(settings, serve::ContainerUse::Node)?
    {
        return Ok(SettingRow { name, value: Some(memory), source: SettingSource { kind: "container", origin: None } });
    }

    let consumes = is_sidecar(settings) && settings.origin("consume").is_some();
    let default = if name == "key-hash" && consumes { Some("nats") } else { setting.default };
    Ok(SettingRow { name, value: default.map(str::to_owned), source: DEFAULT })
}

fn masked(setting: &Setting, value: &str) -> String {
    match setting.name {
        _ if setting.is_secret() => MASK.to_owned(),
        "nats" => value.split(',').map(|url| masked_server(url.trim())).collect::<Vec<_>>().join(","),
        _ => text_file::name(value.as_ref()),
    }
}

/// Keeps the JetStream domain, the only parameter that is known not to be a secret.
fn masked_server(url: &str) -> String {
    match url.rsplit_once("?domain=").filter(|(_, domain)| redact::is_plain(domain)) {
        Some((server, domain)) => format!("{}?domain={domain}", redact::url(server)),
        None => redact::url(url),
    }
}

fn print(rows: &[SettingRow], warnings: &[String], mut output: Output) -> CommandResult {
    if output.json {
        let field = |SettingRow { name, value, source }: &SettingRow| {
            (name.clone(), json!({ "value": value, "source": source.kind, "origin": source.origin }))
        };

        let settings: serde_json::Map<_, _> = rows.iter().map(field).collect();
        return output.document(&json!({ "settings": settings, "warnings": warnings }));
    }

    let mut table = Table::titled(&["setting", "source", "value"]);
    for SettingRow { name, value, source } in rows {
        let source = format!("{} {}", source.kind, source.origin.as_deref().unwrap_or_default());
        let value = one_line(value.as_deref().unwrap_or("-"));
        table.row(vec![name.as_str().into(), one_line(source.trim_end()).into(), value.into()]);
    }

    output.table(&table)
}
