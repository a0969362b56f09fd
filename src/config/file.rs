//! Reads the settings file of `--config`: TOML, YAML or JSON. Errors never quote its lines, which may hold a password.

use std::path::Path;

use config::{File, FileFormat, Map, Source, Value, ValueKind};
use serde::Deserialize;

use super::error::ConfigError;
use super::extended::ExtendedSettings;
use super::keys::{RENAMED, STRING_SETTINGS};
use super::parse::is_same_value;
use super::settings::Settings;
use super::store::{self, StoreConfig};
use crate::host::text_file;

impl Settings {
    /// Reads a TOML, YAML or JSON file. The extension selects the format.
    ///
    /// # Errors
    /// Returns [`ConfigError::File`] if the file cannot be read or parsed, or has an unknown key.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        Self::read_file(path).map(|(settings, _)| settings)
    }

    /// Like `from_file`, but also returns the `ExtendedSettings`.
    pub(crate) fn read_file(path: &Path) -> Result<(Self, ExtendedSettings), ConfigError> {
        let file_error = |reason: String| ConfigError::File { file: path.to_owned(), reason };
        let format = match path.extension().and_then(|extension| extension.to_str()).map(str::to_lowercase).as_deref() {
            Some("toml") => FileFormat::Toml,
            Some("yaml" | "yml") => FileFormat::Yaml,
            Some("json") => FileFormat::Json,
            _ => return Err(file_error("the file name must end in .toml, .yaml, .yml or .json".to_owned())),
        };
        let text = text_file::read(path).map_err(&file_error)?;
        let parsed = config::Config::builder().add_source(File::from_str(&text, format)).build();
        parsed
            .and_then(|parsed| split_settings(parsed, &text))
            .map_err(|error| file_error(with_all_names(&one_line(&error.to_string()))))
    }
}

/// Reads a settings file and validates only its stores.
///
/// # Errors
/// Returns a [`ConfigError`] if the file is unreadable or a store is invalid.
pub(crate) fn read_stores(path: &Path) -> Result<Vec<StoreConfig>, ConfigError> {
    let (_, extended) = Settings::read_file(path)?;
    store::checked(extended.stores)
}

/// Splits a parsed file into `Settings` and `ExtendedSettings`. The latter's keys are removed first, because `Settings`
/// rejects unknown keys.
fn split_settings(parsed: config::Config, text: &str) -> Result<(Settings, ExtendedSettings), config::ConfigError> {
    let (mut values, mut extended) = (parsed.collect()?, ExtendedSettings::default());
    for (new, old) in RENAMED {
        merge_old_name(&mut values, new, old)?;
    }
    for name in STRING_SETTINGS {
        if let Some(value) = values.remove(name) {
            values.insert(name.to_owned(), as_written(text, name, value));
        }
    }
    if let Some(stores) = values.remove("store") {
        extended.stores =
            store::read(stores).map_err(|error| config::ConfigError::Message(format!("store: {error}")))?;
    }
    for name in ExtendedSettings::NAMES.iter().copied() {
        if let Some(value) = values.remove(name) {
            let text = Option::<String>::deserialize(value);
            extended.set(name, text.map_err(|error| config::ConfigError::Message(format!("{name}: {error}")))?);
        }
    }
    let settings = Settings::deserialize(Value::new(None, values))?;
    Ok((settings, extended))
}

/// Moves the value of the key `old` to `new`. Both may be present only with the same value.
fn merge_old_name(values: &mut Map<String, Value>, new: &str, old: &str) -> Result<(), config::ConfigError> {
    let mut take = |name: &str| {
        let text = values.remove(name).map_or(Ok(None), Option::<String>::deserialize);
        text.map_err(|error| config::ConfigError::Message(format!("{name}: {error}")))
    };
    let text = match (take(new)?, take(old)?) {
        (Some(new_value), Some(old_value)) if !is_same_value(new, &new_value, &old_value) => {
            let (new_value, old_value) = (new_value.escape_debug(), old_value.escape_debug());
            return Err(config::ConfigError::Message(format!(
                "{new} is '{new_value}' but {old}, the old name of the same setting, is '{old_value}': remove one \
                 of them"
            )));
        }
        (new_value, old_value) => new_value.or(old_value),
    };
    values.extend(text.map(|text| (new.to_owned(), Value::new(None, text))));
    Ok(())
}

/// Completes the list of expected keys in serde's "unknown field" error, which has only the keys of [`Settings`] and
/// ends with `log-format`. Adds the other keys, and drops `keep`, the old name of `data-dir`.
fn with_all_names(text: &str) -> String {
    let remaining_keys = format!(", `log-format`, `{}`, `store`", ExtendedSettings::NAMES.join("`, `"));
    text.replace(", `keep`,", ",").replace(", `log-format`", &remaining_keys)
}

/// Joins a multi-line parser error into one line, dropping source excerpts (lines with a `|` gutter), which could
/// contain a password.
fn one_line(text: &str) -> String {
    let is_excerpt = |line: &&str| line.trim_start_matches(|c: char| c == ' ' || c.is_ascii_digit()).starts_with('|');
    text.lines().filter(|line| !is_excerpt(line)).flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

/// If `value` was parsed as a number or boolean, replaces it with the original token from the file's `text`, so
/// that `0042` does not become `42`.
fn as_written(text: &str, setting: &str, value: Value) -> Value {
    if !matches!(value.kind, ValueKind::I64(_) | ValueKind::U64(_) | ValueKind::Float(_) | ValueKind::Boolean(_)) {
        return value;
    }
    let written = text.lines().find_map(|line| value_token(line, setting));
    written.map_or(value, |token| Value::new(None, token))
}

/// Returns the token that follows the key `setting` on a TOML, YAML or JSON line.
fn value_token<'a>(line: &'a str, setting: &str) -> Option<&'a str> {
    let (before, after) = line.split_once(setting)?;
    let leading = before.trim_end_matches(['"', '\'']).trim_end();
    let after = after.trim_start_matches(['"', '\'']).trim_start().strip_prefix([':', '='])?;
    let token = after.trim_start().split([' ', '\t', ',', '}', '#', '\r']).next()?;
    let is_key = leading.is_empty() || leading.ends_with(['{', ',']);
    (is_key && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numeric_names_keep_their_spelling() {
        for (line, written) in [
            ("zone: 1.10", "1.10"),
            ("zone: 007 # James", "007"),
            ("  \"zone\": 1.10,", "1.10"),
            ("{\"weight\": 2, \"zone\":true}", "true"),
            ("zone = 0x1F\r", "0x1F"),
        ] {
            assert_eq!(value_token(line, "zone"), Some(written), "{line}");
        }
        for other in ["# zone: 2", "my-zone: 3", "zones: 3", "zone:"] {
            assert_eq!(value_token(other, "zone"), None, "{other}");
        }
    }
}
