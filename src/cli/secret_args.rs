//! Keeps secrets out of usage errors, in which clap quotes the argument that it rejects.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

use crate::config::SETTINGS;
use crate::host::redact;

/// The part of the command line that the error quotes.
fn rejected_text(error: &Error) -> Option<&str> {
    let kind = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand | ErrorKind::ArgumentConflict => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };

    match error.get(kind)? {
        ContextValue::String(text) if !text.is_empty() => Some(text),
        _ => None,
    }
}

/// Clap's message, with [`redact::value`] applied to the rejected text.
pub(super) fn redacted(error: &Error) -> String {
    let message = error.to_string();
    rejected_text(error).map(|text| message.replace(text, &redact::value(text))).unwrap_or(message)
}

/// A message to show instead of clap's if the rejected text may be part of a secret: one that starts with a dash, or
/// one that the shell has split into words.
pub(super) fn misread_secret_message(error: &Error, arguments: &[OsString]) -> Option<String> {
    let is_unexpected =
        matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand | ErrorKind::ArgumentConflict);
    if !is_unexpected {
        return None;
    }

    let rejected = rejected_text(error)?;
    let words: Vec<_> = arguments.iter().map(|word| word.to_string_lossy()).collect();

    words.iter().enumerate().find_map(|(index, word)| {
        let flag = word.strip_prefix('-')?.trim_start_matches('-');
        let (name, is_joined) = flag.split_once('=').map_or((flag, false), |(name, _)| (name, true));
        let is_secret = SETTINGS.iter().any(|setting| setting.name == name && setting.is_secret());

        // A command without this flag rejects the flag itself.
        if !is_secret || rejected.trim_start_matches('-') == name {
            return None;
        }

        let mut following = words.iter().skip(index + 1);
        let value = if is_joined { None } else { following.next() };
        if value.is_some_and(|value| value.starts_with('-')) {
            return Some(format!("--{name} has no value; write one that starts with a dash as --{name}=VALUE"));
        }

        let is_split = following.take_while(|word| !word.starts_with('-')).any(|word| word == rejected);
        is_split.then(|| format!("unexpected argument after the value of --{name}; put a value with spaces in quotes"))
    })
}
