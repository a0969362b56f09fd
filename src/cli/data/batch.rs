//! `mget`, `mset` and `mdelete`: several keys in one batch request.

use std::fmt::Display;

use clap::Args;
use serde::Deserialize;
use serde_json::json;

use super::input::{parse_ttl, parse_value};
use crate::cli::common::client::ClientArgs;
use crate::cli::common::exit::{CliError, Code};
use crate::cli::common::output::{CommandResult, Output, printable};
use crate::cli::common::response::{decode_base64, display_text, field, field_is};
use crate::types::{ErrorCode, Executed, JsonText, append_json_field, parse_json};

pub(in crate::cli) const GET_EXAMPLES: &str = "\
Prints one line per existing key: the key, a tab and the value. Exits with code 10 if any key is
missing.

Examples:
  nats-ring mget user:1 user:2 user:3
  nats-ring mget $(cat keys.txt) --json | jq .value";
pub(in crate::cli) const SET_EXAMPLES: &str = "\
Not atomic: some keys may be stored while others fail. One of the failures is reported.

Examples:
  nats-ring mset user:1 Alice user:2 Bob
  nats-ring mset a 1 b 2 --ttl 5m";
pub(in crate::cli) const DELETE_EXAMPLES: &str = "\
Examples:
  nats-ring mdelete user:1 user:2";

#[derive(Args)]
pub(in crate::cli) struct MultiKeyArgs {
    /// One or more keys
    #[arg(required = true, value_name = "KEY")]
    keys: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Args)]
pub(in crate::cli) struct PairsArgs {
    /// Key and value pairs; each value is JSON or plain text, and one may be - to read stdin
    #[arg(required = true, value_names = ["KEY", "VALUE"], allow_negative_numbers = true)]
    pairs: Vec<String>,
    /// Expire the keys after this time, such as 90 (seconds), 5m or 1h30m
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl)]
    ttl: Option<std::time::Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Deserialize)]
struct BatchResponseBody<'a> {
    #[serde(borrow, rename = "answers")]
    responses: Vec<JsonText<'a>>,
}

/// Sends the commands, which display as JSON, in one batch and returns their responses in order.
pub(in crate::cli) async fn send_batch<C: Display>(
    client: &ClientArgs,
    commands: Vec<C>,
) -> Result<Vec<String>, CliError> {
    let commands = Vec::from_iter(commands.iter().map(C::to_string));
    let request = format!(r#"{{"commands":[{}]}}"#, commands.join(","));

    let response = client.request("batch", request).await?;
    let body: BatchResponseBody<'_> =
        parse_json(response.as_bytes()).map_err(|error| CliError::internal("unexpected response format", error))?;

    Ok(body.responses.iter().map(|json| json.as_str().to_owned()).collect())
}

/// Prints each response, and fails if any of them is an error.
fn show(
    output: &mut Output,
    keys: &[&str],
    responses: &[String],
    print: impl Fn(&mut Output, &str, &str) -> CommandResult,
) -> CommandResult {
    for (key, response) in keys.iter().zip(responses) {
        if output.json {
            output.line(response)?;
        } else if field(response, "error")?.is_none() {
            print(output, key, response)?;
        }
    }

    batch_failure(keys, responses)?.map_or(Ok(()), |failure| Err(failure.into()))
}

/// The error to exit with. Scripts retry after [`Code::TryAgain`], so an unknown outcome takes precedence, and then a
/// failure that a retry would repeat.
fn batch_failure(keys: &[&str], responses: &[String]) -> Result<Option<CliError>, CliError> {
    let mut permanent = None;
    let mut temporary = None;
    for (key, response) in keys.iter().zip(responses) {
        let Some(error) = field(response, "error")? else { continue };

        let text = |name| field(error, name).map(|value| value.map(display_text).unwrap_or_default());
        let message = format!("some keys failed, including '{}': {}", printable(key), text("message")?);
        let executed = ErrorCode::named(&text("code")?).map_or(Executed::Perhaps, ErrorCode::executed);

        match executed {
            Executed::Perhaps | Executed::Before => return Ok(Some(CliError::new(Code::Unknown, message))),
            Executed::No => permanent.get_or_insert(CliError::new(Code::Usage, message)),
            Executed::NotNow => temporary.get_or_insert(CliError::new(Code::TryAgain, message)),
        };
    }

    Ok(permanent.or(temporary))
}

pub(in crate::cli) async fn get(MultiKeyArgs { keys, client }: MultiKeyArgs) -> CommandResult {
    let commands = keys.iter().map(|key| json!({ "command": "get", "key": key })).collect();
    let responses = send_batch(&client, commands).await?;
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();

    show(&mut client.output(), &keys, &responses, print_entry)?;
    let missing =
        keys.iter().zip(&responses).find(|(_, response)| field_is(response, "found", "false").unwrap_or(false));
    match missing {
        Some((key, _)) => Err(CliError::new(Code::NotFound, format!("key '{}' not found", printable(key))).into()),
        None => Ok(()),
    }
}

/// Prints the key, a tab and the value, if the key exists.
fn print_entry(output: &mut Output, key: &str, response: &str) -> CommandResult {
    let Some(value) = field(response, "value")? else { return Ok(()) };

    if field_is(response, "encoding", "\"base64\"")? {
        let bytes = decode_base64(value)?;

        // A terminal gets escaped text, as for any other value.
        if output.redraws() {
            return output.value(&format!("{key}\t{}", String::from_utf8_lossy(&bytes)));
        }

        return output.bytes(&[key.as_bytes(), b"\t", &bytes, b"\n"].concat());
    }

    output.value(&format!("{key}\t{}", display_text(value)))
}

pub(in crate::cli) async fn set(PairsArgs { pairs, ttl, client }: PairsArgs) -> CommandResult {
    let (pairs, rest) = pairs.as_chunks::<2>();
    if let [key] = rest {
        return Err(CliError::new(
            Code::Usage,
            format!("key '{}' has no value: expected KEY VALUE pairs", printable(key)),
        )
        .into());
    }

    let mut commands = Vec::new();
    for ([key, _], value) in pairs.iter().zip(parse_values(pairs, std::io::stdin())?) {
        let mut command = json!({ "command": "set", "key": key, "ttl": ttl.map(|ttl| ttl.as_secs_f64()) }).to_string();

        // A `serde_json::Value` would round the value's numbers and reorder its fields.
        append_json_field(&mut command, "value", &value);
        commands.push(command);
    }

    let responses = send_batch(&client, commands).await?;
    let keys: Vec<&str> = pairs.iter().map(|[key, _]| key.as_str()).collect();
    show(&mut client.output(), &keys, &responses, |output, key, _| output.value(&format!("stored '{key}'")))
}

/// Parses the value of each pair. One of them may be `-`, which reads stdin.
fn parse_values(pairs: &[[String; 2]], mut stdin: impl std::io::Read) -> Result<Vec<String>, CliError> {
    if pairs.iter().filter(|[_, value]| value == "-").count() > 1 {
        return Err(CliError::new(Code::Usage, "only one value can be '-', which reads stdin"));
    }

    let must_be_json = false;
    pairs.iter().map(|[_, value]| parse_value(value, &mut stdin, must_be_json)).collect()
}

pub(in crate::cli) async fn delete(MultiKeyArgs { keys, client }: MultiKeyArgs) -> CommandResult {
    let commands = keys.iter().map(|key| json!({ "command": "delete", "key": key })).collect();
    let responses = send_batch(&client, commands).await?;
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();

    show(&mut client.output(), &keys, &responses, |output, key, response| {
        let deleted = field_is(response, "deleted", "true")?;
        let outcome = if deleted { format!("deleted '{key}'") } else { format!("'{key}' did not exist") };
        output.value(&format!("{outcome} in ring '{}'", client.platform))
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_failure_that_is_least_safe_to_retry_decides_the_exit_code() {
        let exit_code = |codes: [Option<&str>; 2]| {
            let response = |code: Option<&str>| code.map_or(json!({}), |code| json!({"error": {"code": code}}));
            let responses = codes.map(|code| response(code).to_string());
            batch_failure(&["a", "b"], &responses).unwrap().map(|failure| failure.code)
        };

        assert_eq!(exit_code([None, None]), None);
        assert_eq!(exit_code([None, Some("unavailable")]), Some(Code::TryAgain));
        assert_eq!(exit_code([Some("unavailable"), Some("unknown")]), Some(Code::Unknown));
        assert_eq!(exit_code([Some("unavailable"), Some("bad_request")]), Some(Code::Usage));
        assert_eq!(exit_code([Some("too_large"), Some("unknown")]), Some(Code::Unknown));
    }

    #[test]
    fn mset_reads_stdin_for_at_most_one_value() {
        let parse = |values: [&str; 2]| parse_values(&values.map(|value| ["k".into(), value.into()]), &b"piped\n"[..]);
        let values = parse(["1", "-"]).unwrap();
        assert_eq!(values, ["1", r#""piped""#]);
        assert_eq!(parse(["-", "-"]).unwrap_err().code, Code::Usage);
    }

    #[test]
    fn mget_prints_binary_values_decoded() {
        let captured = crate::cli::common::output::tests::CapturedOutput::default();
        for response in [json!({"value": "AAE=", "encoding": "base64"}), json!({"value": "AAE="}), json!({})] {
            let response = response.to_string();
            print_entry(&mut captured.plain_output(), "k", &response).unwrap();
        }

        assert_eq!(captured.text(), "k\t\0\u{1}\nk\tAAE=\n");
    }
}
