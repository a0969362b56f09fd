//! The single-key commands from the cache's command table: `get`, `set`, `incr` and the rest.
//!
//! Each command sends one plain JSON request, and prints the response in its own way (`show_text`).

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{ArgMatches, Command, FromArgMatches, Subcommand};
use serde::Serialize;
use serde_json::{Map, Value};

use super::entry_args::{self, Shorthand};
use super::input::{parse_bytes, parse_value};
use crate::cache::table::Spec;
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, Table, printable};
use crate::cli::common::response::{decode_base64, display_text, field, field_is, optional_field};
use crate::types::{Consistency, Decimal, RingName, append_json_field, parse_json_object};

/// Fields that are shown first, in this order. All others follow.
const SHOWN_FIRST: [&str; 13] = [
    "key",
    "found",
    "partition",
    "node",
    "epoch",
    "version",
    "age",
    "ttl",
    "bytes",
    "content_type",
    "replicas",
    "in_sync",
    "consistency",
];

/// A parsed single-key command.
pub(in crate::cli) struct EntryCommand {
    spec: &'static Spec,
    shorthand: Option<Shorthand>,
    key: String,
    value: Option<String>,
    must_be_json: bool,
    /// If set, the value is stored byte for byte with this type.
    content_type: Option<String>,
    /// The amount that `incr` adds; already negated for `decr`.
    by: Option<Decimal>,
    ttl: Option<Duration>,
    /// TTL to set only if the command creates the key.
    new_ttl: Option<Duration>,
    /// Within this time of expiry, one caller gets a load permit along with the value.
    refresh: Option<Duration>,
    if_version: Option<String>,
    if_absent: bool,
    tags: Vec<String>,
    consistency: Option<Consistency>,
    client: ClientArgs,
}

/// The JSON request, without the fields `by` and `value`, which are added as text. Durations are in seconds.
#[derive(Serialize)]
struct EntryRequestBody<'a> {
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    consistency: Option<Consistency>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_ttl: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    refresh: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    if_version: Option<&'a str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    if_absent: bool,
    #[serde(skip_serializing_if = "<[String]>::is_empty")]
    tags: &'a [String],
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
}

impl Subcommand for EntryCommand {
    fn augment_subcommands(program: Command) -> Command {
        program.subcommands(entry_args::commands())
    }

    fn augment_subcommands_for_update(program: Command) -> Command {
        Self::augment_subcommands(program)
    }

    fn has_subcommand(name: &str) -> bool {
        entry_args::find(name).is_some()
    }
}

impl FromArgMatches for EntryCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let missing = || clap::Error::new(clap::error::ErrorKind::MissingSubcommand);
        let (name, arguments) = matches.subcommand().ok_or_else(missing)?;
        let (spec, shorthand) = entry_args::find(name).ok_or_else(missing)?;

        // Arguments that the command does not define are read as absent.
        let text = |name: &str| arguments.try_get_one::<String>(name).ok().flatten().cloned();
        let duration = |name: &str| arguments.try_get_one::<Duration>(name).ok().flatten().copied();
        let is_set = |name: &str| arguments.try_get_one::<bool>(name).ok().flatten().copied().unwrap_or(false);
        let default_by = (shorthand == Some(Shorthand::Decr)).then(|| Decimal::from(-1));

        Ok(Self {
            spec,
            shorthand,
            key: text("key").ok_or_else(missing)?,
            value: text("value"),
            must_be_json: is_set("value-json"),
            content_type: text("content-type"),
            by: arguments.try_get_one::<Decimal>("by").ok().flatten().copied().or(default_by),
            // `expiry` is the positional TTL of the `expire` shorthand.
            ttl: duration("ttl").or(duration("expiry")),
            new_ttl: duration("new-ttl"),
            refresh: duration("refresh"),
            if_version: text("if-version"),
            if_absent: is_set("if-absent"),
            tags: arguments.try_get_many::<String>("tag").ok().flatten().into_iter().flatten().cloned().collect(),
            consistency: arguments.get_one::<Consistency>("consistency").copied(),
            client: ClientArgs::from_arg_matches(arguments)?,
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

pub(in crate::cli) async fn run(args: EntryCommand) -> CommandResult {
    let mut output = args.client.output();
    let (value, value_base64) = match (args.value.as_deref(), &args.content_type) {
        (None, _) => (None, None),
        (Some(text), None) => (Some(parse_value(text, std::io::stdin(), args.must_be_json)?), None),
        (Some(text), Some(_)) => (None, Some(STANDARD.encode(parse_bytes(text, std::io::stdin())?))),
    };

    let body = EntryRequestBody {
        key: &args.key,
        consistency: args.consistency,
        ttl: args.ttl.map(|ttl| ttl.as_secs_f64()),
        refresh: args.refresh.map(|window| window.as_secs_f64()),
        new_ttl: args.new_ttl.map(|ttl| ttl.as_secs_f64()),
        if_version: args.if_version.as_deref(),
        if_absent: args.if_absent,
        tags: &args.tags,
        value_base64,
        content_type: args.content_type.as_deref(),
    };

    let mut request =
        serde_json::to_string(&body).map_err(|error| CliError::internal("cannot encode the request", error))?;

    if let Some(by) = args.by {
        append_json_field(&mut request, "by", &by.to_string());
    }

    if let Some(value) = value {
        append_json_field(&mut request, "value", &value);
    }

    let response = args.client.request(args.spec.name, request).await?;
    show(&args, &response, &mut output)
}

/// Prints the response, and fails if the command needs an entry and has found none.
fn show(args: &EntryCommand, response: &str, output: &mut Output) -> CommandResult {
    let key = printable(&args.key);
    let is_absent = match presence_field(args.spec.name) {
        Some(name) => field_is(response, name, "false")?,
        None => false,
    };

    let stale_seconds = field(response, "stale")?;
    if output.json {
        output.line(response)?;
    } else if let Some(seconds) = stale_seconds {
        eprintln!("nats-ring: read from a replica: the value may be up to {} s stale", display_text(seconds));
    }

    let not_found = |hint: &str| CliError::new(Code::NotFound, format!("key '{key}' not found{hint}"));
    match permit_hint(&args.client.platform, &key, response)? {
        Some(hint) if is_absent => return Err(not_found(&format!("; {hint}")).into()),
        None if is_absent => return Err(not_found("").into()),
        Some(hint) => eprintln!("nats-ring: key '{key}' expires soon; {hint} --ttl DURATION (repeat any --tag)"),
        None => {}
    }

    if output.json { Ok(()) } else { show_text(args, response, output) }
}

/// The field that is false if there is no entry, for a command that needs one.
fn presence_field(command: &str) -> Option<&'static str> {
    match command {
        "get" | "get-and-touch" | "get-or-load" | "inspect" | "take" => Some("found"),
        "exists" => Some("exists"),
        "touch" => Some("touched"),
        "persist" => Some("persisted"),
        _ => None,
    }
}

/// Explains how to use the load permit, if the response grants one.
fn permit_hint(ring: &RingName, key: &str, response: &str) -> Result<Option<String>, CliError> {
    let Some(permit) = field(response, "permit")?.map(display_text) else { return Ok(None) };
    let seconds: f64 = optional_field(response, "permit_seconds")?.unwrap_or_default();

    let command = ring.command(format_args!("set '{key}' VALUE --if-version {permit}"));

    Ok(Some(format!("you hold the load permit for {seconds} s: {command}")))
}

/// Prints the result of a command that has succeeded.
fn show_text(args: &EntryCommand, response: &str, output: &mut Output) -> CommandResult {
    let key = printable(&args.key);
    let ring = &args.client.platform;

    let line = match args.spec.name {
        "set" | "append" | "merge" => format!("stored '{key}'{}", node_and_version(response)?),
        "delete" if field_is(response, "deleted", "true")? => format!("deleted '{key}' in ring '{ring}'"),
        "delete" => format!("'{key}' did not exist in ring '{ring}'"),
        "evict" if field_is(response, "evicted", "true")? => format!("evicted '{key}' in ring '{ring}'"),
        "evict" => format!("'{key}' was not in the cache of ring '{ring}'"),
        "touch" => format!("touched '{key}' in ring '{ring}'"),
        "persist" => format!("persisted '{key}' in ring '{ring}'"),
        "exists" => format!("'{key}' exists"),
        "inspect" if args.shorthand == Some(Shorthand::Ttl) => format_ttl(optional_field(response, "ttl")?),
        "get" | "get-and-set" | "get-and-touch" | "get-or-load" | "get-or-set" | "incr" | "take" => {
            return show_value(response, output);
        }
        _ => return show_fields(response, output),
    };

    output.line(&line)
}

fn show_value(response: &str, output: &mut Output) -> CommandResult {
    match field(response, "value")? {
        Some(value) if field_is(response, "encoding", "\"base64\"")? => output.bytes(&decode_base64(value)?),
        Some(value) => output.value(&display_text(value)),
        // `get-and-set` has found no previous entry.
        None => Ok(()),
    }
}

fn show_fields(response: &str, output: &mut Output) -> CommandResult {
    let fields = parse_json_object(response.as_bytes())
        .map_err(|error| CliError::internal("the response is not a JSON object", error))?;

    output.table(&details(&fields))
}

/// Whole seconds, rounded up so that a key that exists never shows 0.
fn format_ttl(ttl_seconds: Option<f64>) -> String {
    ttl_seconds.map_or_else(|| "none".to_owned(), |seconds| seconds.ceil().max(1.0).to_string())
}

/// ` at node-1 version 4.17`.
fn node_and_version(response: &str) -> Result<String, CliError> {
    let mut text = String::new();
    for (word, name) in [("at", "node"), ("version", "version")] {
        if let Some(value) = field(response, name)? {
            text.push_str(&format!(" {word} {}", display_text(value)));
        }
    }

    Ok(text)
}

/// One row per field, well-known fields first. Includes unknown fields from newer nodes.
fn details(fields: &Map<String, Value>) -> Table {
    let mut table = Table::default();
    let known = SHOWN_FIRST.iter().filter_map(|name| fields.get_key_value(*name));
    let others = fields.iter().filter(|(name, _)| !SHOWN_FIRST.contains(&name.as_str()));

    for (name, value) in known.chain(others) {
        let text = match (name.as_str(), value) {
            ("ttl", Value::Null) => "none".to_owned(),
            ("ttl" | "age", Value::Number(seconds)) => format!("{seconds} s"),
            (_, Value::String(text)) => text.clone(),
            (_, other) => other.to_string(),
        };

        table.row(vec![name.replace('_', " ").into(), text.into()]);
    }

    table
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cli::common::output::tests::CapturedOutput;

    #[test]
    fn the_remaining_ttl_is_rounded_up_to_whole_seconds() {
        let texts = [Some(59.001), Some(60.0), Some(0.0), Some(315_360_000.0), None].map(format_ttl);
        assert_eq!(texts, ["60", "60", "1", "315360000", "none"]);
    }

    #[test]
    fn inspect_shows_known_fields_first_and_omits_none() {
        let fields = serde_json::json!({ "zeal": [1], "ttl": null, "age": 2.5, "node": "a", "found": true });
        let captured = CapturedOutput::default();
        captured.plain_output().table(&details(fields.as_object().unwrap())).unwrap();
        assert_eq!(captured.text(), "found  true\nnode   a\nage    2.5 s\nttl    none\nzeal   [1]\n");
    }
}
