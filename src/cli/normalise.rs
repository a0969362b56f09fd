//! Lenient argument handling: accepts one-dash long flags and flags before the command.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};

/// The only short flags: `-h` and `-V`.
const SHORT_FLAGS: &[u8] = b"hV";

/// Rewrites Go-style long flags (`-node x`, `-node=x`) with two dashes, up to `--`.
///
/// No argument accepts a separate value that starts with a dash and a letter, so such a word is always a flag.
pub(super) fn with_two_dashes(arguments: &[OsString]) -> Vec<OsString> {
    let mut arguments = arguments.to_vec();
    for word in arguments.iter_mut().skip(1).take_while(|word| *word != "--") {
        if is_one_dash_long_flag(word.as_encoded_bytes()) {
            *word = OsString::from_iter([OsStr::new("-"), word.as_os_str()]);
        }
    }

    arguments
}

fn is_one_dash_long_flag(word: &[u8]) -> bool {
    let name = word.strip_prefix(b"-").and_then(|rest| rest.split(|byte| *byte == b'=').next()).unwrap_or_default();
    name.len() > 1 && name[0].is_ascii_lowercase() && !name.iter().all(|byte| SHORT_FLAGS.contains(byte))
}

/// Clap's error message, with each quoted one-dash flag spelled as the user typed it.
pub(super) fn as_typed(message: &str, arguments: &[OsString]) -> String {
    let words = arguments.iter().filter_map(|word| word.to_str()?.split('=').next());
    let flags = words.filter(|word| is_one_dash_long_flag(word.as_bytes()));
    flags.fold(message.to_owned(), |message, flag| message.replace(&format!("'-{flag}'"), &format!("'{flag}'")))
}

/// A better message if clap took a word such as `-5s` for the short flag `-5`.
pub(super) fn negative_value_message(message: &str, arguments: &[OsString]) -> Option<String> {
    let (flag, _) = message.strip_prefix("unexpected argument '")?.split_once('\'')?;
    flag.strip_prefix('-')?.parse::<u8>().ok()?;

    let mut words = arguments.iter().filter_map(|word| word.to_str());
    let word = words.find(|word| word.starts_with(flag) && word.parse::<f64>().is_err())?;
    let duration_hint =
        if crate::types::parse_duration(&word[1..]).is_ok() { "a TTL or duration cannot be negative; " } else { "" };

    Some(format!("invalid value '{word}': {duration_hint}put -- before a key or value that starts with a dash"))
}

/// The command that the arguments name, and its path, such as `nats-ring dev kill`.
pub(super) fn named_command<'a>(arguments: &[OsString], program: &'a Command) -> (&'a Command, String) {
    let mut command = program;
    let mut path = program.get_name().to_owned();
    for word in command_first(with_two_dashes(arguments), program).iter().skip(1) {
        let Some(subcommand) = command.find_subcommand(word) else { break };
        command = subcommand;
        path = format!("{path} {}", command.get_name());
    }

    (command, path)
}

/// Moves the command before any leading flags: `nats-ring --json status` becomes `nats-ring status --json`, and
/// `nats-ring --json state list` becomes `nats-ring state list --json`.
pub(super) fn command_first(arguments: impl IntoIterator<Item = OsString>, program: &Command) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    move_command_to(&mut arguments, 1, program);

    let command = arguments.get(1).and_then(|name| program.find_subcommand(name));
    if let Some(group) = command.filter(|command| is_group(command)) {
        move_command_to(&mut arguments, 2, group);
    }

    arguments
}

/// Whether the command only groups others, so that any flag after it belongs to one of those.
fn is_group(command: &Command) -> bool {
    command.has_subcommands() && command.get_arguments().next().is_none()
}

/// Moves a command of `parent` to `start`, if flags precede it from there on.
fn move_command_to(arguments: &mut [OsString], start: usize, parent: &Command) {
    if let Some(command) = command_after_flags(arguments, start, parent) {
        arguments[start..=command].rotate_right(1);
    }
}

/// The index of a command of `parent`, if flags precede it from `start` on.
fn command_after_flags(arguments: &[OsString], start: usize, parent: &Command) -> Option<usize> {
    let mut index = start;
    while let Some(flag) = arguments.get(index)?.to_str()?.strip_prefix("--").filter(|name| !name.is_empty()) {
        let takes_next =
            !flag.contains('=') && takes_value(find_flag(parent, flag)?, arguments.get(index + 1)?, parent);
        index += if takes_next { 2 } else { 1 };
    }

    // The parent has no positional arguments, so any other word is reported as an unknown command.
    (index > start && index < arguments.len() && !arguments[index].to_str()?.starts_with('-')).then_some(index)
}

/// Whether `next` is the value of `flag`. A command name is never an optional value: `--supervise serve`.
fn takes_value(flag: &Arg, next: &OsStr, program: &Command) -> bool {
    let is_optional = flag.get_num_args().is_some_and(|count| count.min_values() == 0);
    let is_flag_or_command = || next.as_encoded_bytes().starts_with(b"-") || program.find_subcommand(next).is_some();
    flag.get_action().takes_values() && !flag.is_require_equals_set() && !(is_optional && is_flag_or_command())
}

/// Finds a flag by name in the program, then in its commands, and then in the commands of its groups.
fn find_flag<'a>(program: &'a Command, flag: &str) -> Option<&'a Arg> {
    let nested = program.get_subcommands().filter(|command| is_group(command)).flat_map(Command::get_subcommands);
    let commands = std::iter::once(program).chain(program.get_subcommands()).chain(nested);

    commands.flat_map(Command::get_arguments).find(|argument| argument.get_long() == Some(flag))
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use clap::CommandFactory;

    use super::*;
    use crate::cli::args::Cli;

    #[test]
    fn leading_flags_move_after_the_command_and_other_lines_are_unchanged() {
        let ordered = |line: &str| {
            let words = command_first(line.split(' ').map(OsString::from), &Cli::command());
            words.into_iter().map(|word| word.into_string().unwrap_or_default()).collect::<Vec<_>>().join(" ")
        };

        for (given, expected) in [
            ("n --nats a:1 status --check", "n status --nats a:1 --check"),
            ("n --json --platform=x get key", "n get --json --platform=x key"),
            ("n --nats-tls-first ring", "n ring --nats-tls-first"),
            ("n --json sttus", "n sttus --json"),
            ("n --supervise serve", "n serve --supervise"),
            ("n --supervise false serve", "n serve --supervise false"),
            ("n --supervise --node a serve", "n serve --supervise --node a"),
            ("n --nats a:1 stream redrive", "n stream redrive --nats a:1"),
            ("n --nats a:1 state --json get key", "n state get --nats a:1 --json key"),
            ("n --failing state list", "n state list --failing"),
            ("n --json state lsit", "n state lsit --json"),
            ("n --nodes 2 dev kill", "n dev --nodes 2 kill"),
        ] {
            assert_eq!(ordered(given), expected);
        }

        for unchanged in [
            "n",
            "n status --json",
            "n --node status",
            "n --node status --http :0",
            "n --nope status",
            "n -- status",
            "n --node",
            "n state",
            "n state --help",
            "n state get --json list",
        ] {
            assert_eq!(ordered(unchanged), unchanged);
        }
    }

    #[test]
    fn every_command_that_connects_accepts_the_address_before_its_name() {
        let program = Cli::command();
        let connects = |command: &&Command| command.get_arguments().any(|arg| arg.get_long() == Some("nats"));
        let mut lines = Vec::new();

        for command in program.get_subcommands().filter(|command| command.get_name() != "dev") {
            lines.extend(Some(command).filter(connects).map(|command| vec![command.get_name()]));

            let nested = command.get_subcommands().filter(connects);
            lines.extend(nested.map(|nested| vec![command.get_name(), nested.get_name()]));
        }

        assert!(lines.contains(&vec!["stream", "redrive"]), "{lines:?}");

        for names in lines {
            let given = [&["n", "--nats", "a:1"], &names[..]].concat();
            let expected = [&["n"], &names[..], &["--nats", "a:1"]].concat();

            assert_eq!(command_first(given.iter().map(OsString::from), &program), expected);
        }
    }

    fn rewritten(line: &str) -> String {
        let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        with_two_dashes(&words).join(OsStr::new(" ")).display().to_string()
    }

    #[test]
    fn long_flags_with_one_dash_get_a_second() {
        assert_eq!(rewritten("n -node a -http :1 -zone=-b -help"), "n --node a --http :1 --zone=-b --help");
        assert_eq!(rewritten("n -json incr k -5 -new-ttl 1m"), "n --json incr k -5 --new-ttl 1m");
        assert_eq!(rewritten("n dev -nodes 2 -- -lease 1s"), "n dev --nodes 2 -- -lease 1s");
    }

    #[test]
    fn numbers_short_flags_and_words_after_a_double_dash_are_not_rewritten() {
        for unchanged in ["-n -h", "n -hV", "n -Vh", "n set k -", "n set k -1e3", "n set k -- -node", "n --zone=-node"]
        {
            assert_eq!(rewritten(unchanged), unchanged);
        }
    }

    #[test]
    fn arguments_that_are_not_utf8_keep_their_bytes() {
        let words = |all: [&[u8]; 4]| all.map(|bytes| OsStr::from_bytes(bytes).to_owned());
        let given = words([b"n", b"-config=\xff.toml", b"\xff", b"-\xff\xfe"]);
        assert_eq!(with_two_dashes(&given), words([b"n", b"--config=\xff.toml", b"\xff", b"-\xff\xfe"]));
    }

    /// `with_two_dashes` relies on this.
    #[test]
    fn no_argument_accepts_a_word_that_looks_like_a_one_dash_flag() {
        let program = Cli::command();
        let mut to_visit = vec![&program];
        while let Some(command) = to_visit.pop() {
            for arg in command.get_arguments() {
                let is_free_form = arg.is_allow_hyphen_values_set() || arg.is_trailing_var_arg_set();
                assert!(!is_free_form && arg.get_short().is_none(), "{} {}", command.get_name(), arg.get_id());
                assert!(arg.get_long().is_none_or(|long| is_one_dash_long_flag(format!("-{long}").as_bytes())));
            }

            to_visit.extend(command.get_subcommands());
        }
    }
}
