//! The arguments and help of the single-key commands: one per row of the cache's command table, plus Redis-style
//! shorthands.

use clap::{Arg, ArgAction, Args, Command, value_parser};

use super::input::parse_ttl;
use crate::cache::json;
use crate::cache::table::{self, COMMANDS, Spec, Takes, TakesTtl};
use crate::cli::common::client::ClientArgs;
use crate::types::{Consistency, Decimal};

/// A Redis-style command that exists only on the command line and sends a command of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shorthand {
    Decr,
    Expire,
    Ttl,
}

/// Each shorthand with its name and the command that it sends.
const SHORTHANDS: [(Shorthand, &str, &str); 3] =
    [(Shorthand::Decr, "decr", "incr"), (Shorthand::Expire, "expire", "touch"), (Shorthand::Ttl, "ttl", "inspect")];

const DECR_HELP: &str = "\
Same as incr with the amount negated. A missing key counts as 0. Prints the new value.

Examples:
  nats-ring decr stock:42
  nats-ring decr balance:7 12.50";

const EXPIRE_HELP: &str = "\
Same as touch --ttl. Exits with code 10 if the key does not exist. To remove a TTL, use persist.

Examples:
  nats-ring expire session:7 60    # seconds
  nats-ring expire session:7 30m";

const TTL_HELP: &str = "\
Prints whole seconds, rounded up, or 'none' if the key does not expire. Exits with code 10 if the
key does not exist. With --json, prints the same document as inspect.

Examples:
  nats-ring ttl session:7
  nats-ring ttl session:7 --json | jq .ttl   # with fractions; null if the key does not expire";

/// The table row that the command `name` sends.
pub(super) fn find(name: &str) -> Option<(&'static Spec, Option<Shorthand>)> {
    match SHORTHANDS.into_iter().find(|(_, shorthand_name, _)| *shorthand_name == name) {
        Some((shorthand, _, target_command)) => Some((table::find(target_command).ok()?, Some(shorthand))),
        None => Some((table::find(name).ok()?, None)),
    }
}

/// All single-key commands.
pub(super) fn commands() -> impl Iterator<Item = Command> {
    let shorthands = SHORTHANDS.into_iter().filter_map(|(shorthand, name, target_command)| {
        Some(adapt(shorthand, table_command(table::find(target_command).ok()?).name(name)))
    });

    COMMANDS.iter().map(table_command).chain(shorthands)
}

/// Turns the command that a shorthand sends into the shorthand.
fn adapt(shorthand: Shorthand, command: Command) -> Command {
    match shorthand {
        Shorthand::Decr => command.about("Subtract from a number").after_help(DECR_HELP).mut_arg("by", |by| {
            by.value_parser(negated_number).help("Amount to subtract; may be negative or a decimal [default: 1]")
        }),
        Shorthand::Expire => {
            let expiry = Arg::new("expiry").value_name("TTL").allow_negative_numbers(true).value_parser(parse_ttl);

            // A conflict takes precedence over `required`, so `--ttl` alone is accepted.
            let expiry = expiry.required(true).conflicts_with("ttl");
            command
                .about("Set the TTL of an existing key")
                .after_help(EXPIRE_HELP)
                .arg(expiry.help("Time until the key expires, such as 90 (seconds), 5m or 1h30m"))
                .mut_arg("ttl", |flag| flag.required(false).help("Alternative to the TTL argument"))
        }
        Shorthand::Ttl => command.about("Print the remaining TTL of a key in seconds").after_help(TTL_HELP),
    }
}

fn table_command(spec: &'static Spec) -> Command {
    let mut examples = String::from("Examples:");
    for example in spec.examples {
        examples.push_str(&format!("\n  nats-ring {} {example}", spec.name));
    }

    let details = if spec.details.is_empty() { String::new() } else { format!("{}\n\n", spec.details) };
    let mut command = Command::new(spec.name).about(spec.about).after_help(details + &examples);

    if spec.name == "delete" {
        command = command.visible_alias("del").alias("rm");
    }

    let key = Arg::new("key").value_name("KEY").required(true).help("Key, 1 to 1024 bytes");
    let level = flag("consistency", "LEVEL", "eventual, quorum or strong [default: the ring's setting]");
    let command = command.arg(key).args(operands(spec.takes)).args(flags(spec));

    ClientArgs::augment_args(command.arg(level.value_parser(value_parser!(Consistency))))
}

fn operands(takes: Takes) -> Vec<Arg> {
    let operand = |id, name| Arg::new(id).value_name(name).allow_negative_numbers(true);
    match takes {
        Takes::Nothing => Vec::new(),
        Takes::Value => vec![
            operand("value", "VALUE")
                .required(true)
                .help("JSON or plain text; - reads stdin and removes one trailing newline"),
            boolean_flag("value-json", "Reject a value that is not valid JSON"),
            flag("content-type", "TYPE", "Store the exact bytes with this type, such as image/png")
                .conflicts_with("value-json"),
        ],
        Takes::Number => vec![
            operand("by", "N").value_parser(number).help("Amount to add; may be negative or a decimal [default: 1]"),
        ],
    }
}

fn flags(spec: &Spec) -> Vec<Arg> {
    let mut flags = Vec::new();

    if spec.ttl != TakesTtl::No {
        let help = match spec.name {
            "get-or-load" => "How long the load permit is valid, up to 5m [default: 10s]",
            "give-up" => "Cache \"not found\" for this long, such as 90 (seconds), 5m or 1h30m",
            _ => "Expire the key after this time, such as 90 (seconds), 5m or 1h30m",
        };

        flags.push(flag("ttl", "DURATION", help).value_parser(parse_ttl).required(spec.ttl == TakesTtl::Required));
    }

    if spec.refresh {
        let help = "Within this time of expiry, give one caller a load permit along with the value";
        flags.push(flag("refresh", "DURATION", help).value_parser(parse_ttl));
    }

    if spec.new_ttl {
        let help = "Set this TTL only if the command creates the key";
        flags.push(flag("new-ttl", "DURATION", help).value_parser(parse_ttl).conflicts_with("ttl"));
    }

    if spec.condition {
        flags.push(match spec.name {
            "give-up" => flag("if-version", "PERMIT", "The load permit that get-or-load returned"),
            _ => flag("if-version", "VERSION", "Execute only if the entry has this version, such as 4.17"),
        });
    }

    if spec.condition && spec.takes == Takes::Value {
        flags.push(boolean_flag("if-absent", "Execute only if the key does not exist"));
    }

    if spec.takes == Takes::Value {
        let help = "Tag the entry for listing and invalidation; repeat for up to 16 tags";
        flags.push(flag("tag", "TAG", help).action(ArgAction::Append).value_delimiter(','));
    }

    flags
}

fn flag(name: &'static str, value_name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name).help(help)
}

fn boolean_flag(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

fn decimal(text: &str) -> Result<Decimal, String> {
    text.parse().map_err(|_| {
        "expected a number such as 5, -3 or 12.50, with at most 28 digits and 18 decimal places".to_owned()
    })
}

/// Parses the amount of `incr`. Checks the syntax first, so that a malformed number and an integer out of range get
/// different errors.
fn number(text: &str) -> Result<Decimal, String> {
    decimal(text)?;
    json::parse_number(text).ok_or_else(|| format!("an integer amount must be from {} to {}", i64::MIN, i64::MAX))
}

/// The amount that `incr` must add to subtract `text`. Negating the text is exact and cannot overflow.
fn negated_number(text: &str) -> Result<Decimal, String> {
    decimal(text)?;
    let negated = text.strip_prefix('-').map_or_else(|| format!("-{text}"), str::to_owned);
    json::parse_number(&negated)
        .ok_or_else(|| format!("an integer amount must be from {} to {}", -i64::MAX, i64::MIN.unsigned_abs()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn decr_negates_its_amount_exactly() {
        for (amount, added) in [
            ("5", "-5"),
            ("-5", "5"),
            ("0", "0"),
            ("-0", "0"),
            ("12.50", "-12.5"),
            ("-0.000000000000000001", "0.000000000000000001"),
            ("9223372036854775807", "-9223372036854775807"),
            ("9223372036854775808", "-9223372036854775808"),
            ("-9223372036854775807", "9223372036854775807"),
        ] {
            assert_eq!(negated_number(amount).unwrap().to_string(), added);
        }
    }

    #[test]
    fn decr_rejects_an_amount_that_incr_cannot_add() {
        for amount in ["-9223372036854775808", "9223372036854775809", "--5", "-", "", "1e3", "+1"] {
            assert!(negated_number(amount).is_err(), "{amount}");
        }
    }

    #[test]
    fn expire_takes_its_ttl_as_an_argument() {
        let expire = commands().find(|command| command.get_name() == "expire").unwrap();
        let arguments = expire.try_get_matches_from(["expire", "x", "5"]).unwrap();
        assert_eq!(arguments.get_one("expiry"), Some(&std::time::Duration::from_secs(5)));
    }

    #[test]
    fn every_shorthand_sends_a_command_of_the_table_and_hides_none() {
        for (shorthand, name, target_command) in SHORTHANDS {
            let (spec, found) = find(name).unwrap();
            assert_eq!((spec.name, found), (target_command, Some(shorthand)));
            assert!(table::find(name).is_err(), "{name}");
        }
    }
}
