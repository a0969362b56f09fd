//! `nats-ring config`: checks a node's settings without connecting to anything, and prints each with its source.
//!
//! The list of settings and their defaults come from the flags' definitions, so a new flag appears here by itself.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, ColorChoice, Command};
use serde_json::json;

use super::args::{MergedSettings, NodeSettings, ServeArgs};
use super::stores;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Stop, Table, one_line};
use crate::cli::common::{login, runtime};
use crate::config::{Config, ExtendedConfig, RENAMED, SECRETS, StoreSettings, is_secret_or_its_file, with_context};
use crate::host::{redact, text_file};
use crate::http::TlsFiles;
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
    // A warning may explain the error.
    let rows = checked_rows(args.serve, matches, &mut warnings);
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
    matches: &ArgMatches,
    warnings: &mut Vec<String>,
) -> Result<Vec<SettingRow>, CliError> {
    let MergedSettings { mut merged, file } = args.merge()?;
    let (config, extended) = merged.clone().into_config()?;
    warnings.extend(check_files(&config, &extended)?);
    merged.settings = with_context(merged.settings)?;

    let path = matches.get_one::<PathBuf>("config").map(|path| path.display().to_string());
    let from_file = SettingSource { kind: "file", origin: path.clone() };
    let command = ServeArgs::augment_args(Command::new("config"));
    let row = |(name, flag): (&str, &Arg)| {
        let given = if name == "config" { path.as_deref() } else { merged.get(name) };
        let (value, source) = match (given, given_source(name, &command, matches)) {
            (None, _) => default(name, flag, &merged),
            (Some(value), Some(source)) => (Some(masked(name, value)), source),
            (Some(value), None) if file.get(name).is_some() => (Some(masked(name, value)), from_file.clone()),
            (Some(value), None) => {
                (Some(masked(name, value)), SettingSource { kind: "context", origin: merged.settings.context.clone() })
            }
        };
        SettingRow { name: name.to_owned(), value, source }
    };
    let flags = command.get_arguments().filter(|flag| !flag.is_hide_set());
    let flags = flags.filter_map(|flag| Some((flag.get_long()?, flag)));
    // A secret's file is shown as the source of that secret.
    let mut rows: Vec<_> =
        flags.filter(|(name, _)| SECRETS.contains(name) || !is_secret_or_its_file(name)).map(row).collect();
    for (index, (settings, store)) in merged.extended.stores.iter().zip(&extended.stores).enumerate() {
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

/// Checks the URLs and files that a node first uses when it starts. Returns warnings.
fn check_files(config: &Config, extended: &ExtendedConfig) -> Result<Vec<String>, CliError> {
    let options = login::connect_options(&config.nats, config.wait)?;
    runtime::block_on(async { Ok::<_, CliError>(options.check().await?) })?;
    if let Some((certificate, key)) = extended.http_tls.clone() {
        TlsFiles::open(certificate, key).map_err(|reason| {
            CliError::new(
                Code::Usage,
                format!("cannot set up TLS for HTTP: {reason}; check --http-cert and --http-key"),
            )
        })?;
    }
    if let Some(folder) = &config.keep {
        check_creatable(folder).map_err(|error| StartError::data_dir(folder, &error))?;
    }
    #[cfg(feature = "otlp")]
    if let Some(url) = &extended.otlp {
        return super::otlp::check(url);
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

/// The flag or else the variable that gives the setting, under any of its names.
fn given_source(name: &str, command: &Command, matches: &ArgMatches) -> Option<SettingSource> {
    let old_name = RENAMED.iter().find(|(new, _)| *new == name).map(|(_, old)| *old);
    let file_name = SECRETS.contains(&name).then(|| format!("{name}-file"));
    let find = |source| {
        let names = [Some(name), old_name, file_name.as_deref()].into_iter().flatten();
        let mut flags = names.filter_map(|name| command.get_arguments().find(|flag| flag.get_long() == Some(name)));
        flags.find(|flag| matches.value_source(flag.get_id().as_str()) == Some(source))
    };
    if let Some(flag) = find(ValueSource::CommandLine) {
        return Some(SettingSource { kind: "flag", origin: flag.get_long().map(|name| format!("--{name}")) });
    }
    let variable = find(ValueSource::EnvVariable)?.get_env()?;
    Some(SettingSource { kind: "variable", origin: Some(variable.display().to_string()) })
}

/// The default in the flag's help, unless that is a description such as `off` or `plain HTTP`.
fn default(name: &str, flag: &Arg, settings: &NodeSettings) -> (Option<String>, SettingSource) {
    if name == "memory"
        && let Some(memory) = settings.container_memory()
    {
        return (Some(memory), SettingSource { kind: "container", origin: None });
    }
    let help = flag.get_help().map(ToString::to_string).unwrap_or_default();
    let value = help.split_once("[default: ").and_then(|(_, rest)| rest.split([']', ',']).next());
    (value.filter(|value| !value.contains(' ') && !matches!(*value, "none" | "off")).map(str::to_owned), DEFAULT)
}

fn masked(name: &str, value: &str) -> String {
    match name {
        _ if SECRETS.contains(&name) => MASK.to_owned(),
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
