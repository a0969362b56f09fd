//! Reads the settings file of `--config`: TOML, YAML or JSON. Errors never quote its lines, which may hold a password.

use std::collections::BTreeMap;
use std::path::Path;

use super::document::{self, MapEntry, Value};
use super::error::ConfigError;
use super::extended::ExtendedSettings;
use super::keys::{LISTS, NUMBERS, RENAMED, SECRETS, is_secret_or_its_file};
use super::parse::is_same_value;
use super::secret_file::secret_or_file;
use super::settings::Settings;
use super::store::{self, StoreConfig, StoreSettings};
use crate::host::redact::HIDDEN;
use crate::host::text_file;

/// Maximum number of characters of an unknown key that an error quotes.
const QUOTED_KEY_MAX_CHARS: usize = 32;

/// Values by key, without the null ones.
type Values = BTreeMap<String, String>;

impl Settings {
    /// Reads a TOML, YAML or JSON file. The extension selects the format.
    ///
    /// # Errors
    /// Returns [`ConfigError::File`] if the file cannot be read or parsed, or has an unknown key or a null secret.
    /// Returns [`ConfigError::Invalid`] if it names a file with a secret that cannot be used.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        Self::read_file(path).map(|(settings, _)| settings)
    }

    /// Like `from_file`, but also returns the `ExtendedSettings`.
    pub(crate) fn read_file(path: &Path) -> Result<(Self, ExtendedSettings), ConfigError> {
        let (mut values, stores) = read(path)?;
        for name in SECRETS {
            let secret = secret_or_file(name, values.remove(name), values.remove(&format!("{name}-file")))?;
            values.extend(secret.map(|secret| (name.to_owned(), secret)));
        }
        let mut extended = ExtendedSettings { stores, ..Default::default() };
        for name in ExtendedSettings::NAMES {
            extended.set(name, values.remove(*name));
        }
        let settings = config::Value::new(None, values.into_iter().collect::<config::Map<_, _>>())
            .try_deserialize()
            .map_err(|error| ConfigError::File { file: path.to_owned(), reason: error.to_string() })?;
        Ok((settings, extended))
    }
}

/// Reads a settings file and validates only its stores.
///
/// # Errors
/// Returns a [`ConfigError`] if the file is unreadable or a store is invalid.
pub(crate) fn read_stores(path: &Path) -> Result<Vec<StoreConfig>, ConfigError> {
    store::checked(read(path)?.1)
}

fn read(path: &Path) -> Result<(Values, Vec<StoreSettings>), ConfigError> {
    let file_error = |reason: String| ConfigError::File { file: path.to_owned(), reason };
    let parse = match path.extension().and_then(|extension| extension.to_str()).map(str::to_lowercase).as_deref() {
        Some("toml") => document::from_toml,
        Some("yaml" | "yml") => document::from_yaml,
        Some("json") => document::from_json,
        _ => return Err(file_error("the file name must end in .toml, .yaml, .yml or .json".to_owned())),
    };
    text_file::read(path).and_then(|text| parse(&text)).and_then(split_settings).map_err(file_error)
}

/// Splits a parsed file into the node's settings, under their current names, and the stores.
fn split_settings(root: Value) -> Result<(Values, Vec<StoreSettings>), String> {
    let fields = match root {
        Value::Map(fields) => fields,
        Value::Null => Vec::new(),
        _ => return Err("expected keys and values; in YAML, a space must follow each colon".to_owned()),
    };
    let (mut settings, mut stores, mut dotted_store) = (Vec::new(), Vec::new(), Vec::new());
    for field in fields {
        match (field.key.as_str(), field.key.strip_prefix("store.")) {
            ("store", _) => stores = store_tables(field)?,
            // TOML's `store.url = …` also works in YAML and JSON.
            (_, Some(key)) => dotted_store.push(MapEntry { key: key.to_owned(), ..field }),
            _ => settings.push(field),
        }
    }
    stores.extend(Some(dotted_store).filter(|fields| !fields.is_empty()));

    let secret_files = SECRETS.map(|name| format!("{name}-file"));
    let names = Settings::NAMES.iter().chain(ExtendedSettings::NAMES).copied();
    let names: Vec<&str> = names.chain(secret_files.iter().map(String::as_str)).chain(["store"]).collect();
    let mut values = scalars(settings, &names)?;
    for (new, old) in RENAMED {
        merge_old_name(&mut values, new, old)?;
    }
    let store = |fields| StoreSettings::new(scalars(fields, &StoreSettings::NAMES)?);
    let stores = stores.into_iter().map(store).collect::<Result<_, String>>();
    Ok((values, stores.map_err(|error| format!("store: {error}"))?))
}

/// The fields of a single store, or of each store in a list.
fn store_tables(MapEntry { line, value, .. }: MapEntry) -> Result<Vec<Vec<MapEntry>>, String> {
    let stores = match value {
        Value::List(stores) => stores,
        store => vec![store],
    };
    let fields = |store| match store {
        Value::Map(fields) => Ok(fields),
        _ => Err(format!("line {line}: store must be a table with keys such as url, or a list of such tables")),
    };
    stores.into_iter().map(fields).collect()
}

/// Checks that each field has one of these `names`, or an old name of one, and a single value or a permitted list.
fn scalars(fields: Vec<MapEntry>, names: &[&str]) -> Result<Values, String> {
    let mut values = Values::new();
    for field in fields {
        let name = RENAMED.iter().find(|(_, old)| *old == field.key).map_or(field.key.as_str(), |(new, _)| new);
        if !names.contains(&name) {
            return Err(unknown_key(&field, names));
        }
        let MapEntry { key, line, value } = field;
        match value {
            Value::Text(text) if NUMBERS.contains(&key.as_str()) => _ = values.insert(key, decimal(text)),
            Value::Text(text) => _ = values.insert(key, text),
            // Treating it as unset would turn authentication off.
            Value::Null if is_secret_or_its_file(&key) => {
                return Err(format!(
                    "line {line}: {key} has no value: give it one or remove the key; in YAML, put a value that starts \
                     with '#' or '&' in quotes"
                ));
            }
            Value::Null => {}
            Value::List(items) if LISTS.contains(&key.as_str()) => {
                let text = |item| match item {
                    Value::Text(text) => Ok(text),
                    _ => Err(format!("line {line}: {key} must be a list of strings")),
                };
                let items = items.into_iter().map(text).collect::<Result<Vec<_>, _>>()?;
                values.extend((!items.is_empty()).then(|| (key, items.join(","))));
            }
            Value::List(_) | Value::Map(_) => {
                return Err(format!(
                    "line {line}: {key} must be a single value, not a list or a table; put a value that starts with \
                     '[' or '{{' in quotes"
                ));
            }
        }
    }
    Ok(values)
}

/// Describes an unknown key. Missing spaces or quotes can make a secret part of a key, as in `{http-token:abc}`, or a
/// key without a value, as in `{http-token: ab,cd}`, so those parts are not quoted.
fn unknown_key(MapEntry { key, line, value }: &MapEntry, names: &[&str]) -> String {
    let is_in_name = |c: &char| !matches!(value, Value::Null) && (c.is_alphanumeric() || "-_.".contains(*c));
    let name: String = key.chars().take_while(is_in_name).take(QUOTED_KEY_MAX_CHARS).collect();
    let rest = if name == *key { "" } else { HIDDEN };
    format!("line {line}: unknown key `{name}{rest}`, expected one of `{}`", names.join("`, `"))
}

/// Rewrites a number in plain decimal notation. Returns any other text unchanged.
fn decimal(text: String) -> String {
    let digits = text.replace('_', "");
    let in_radix = |(prefix, radix)| i128::from_str_radix(digits.strip_prefix(prefix)?, radix).ok();
    let integer = [("0x", 16), ("0o", 8), ("0b", 2), ("", 10)].into_iter().find_map(in_radix);
    let float = || digits.parse::<f64>().ok().filter(|number| number.is_finite()).map(|number| number.to_string());
    integer.map(|number| number.to_string()).or_else(float).unwrap_or(text)
}

/// Moves the value of the key `old` to `new`. Both may be present only with the same value.
fn merge_old_name(values: &mut Values, new: &str, old: &str) -> Result<(), String> {
    let Some(old_value) = values.remove(old) else { return Ok(()) };
    let new_value = values.entry(new.to_owned()).or_insert_with(|| old_value.clone());
    if is_same_value(new, new_value, &old_value) {
        return Ok(());
    }
    let (new_value, old_value) = (new_value.escape_debug(), old_value.escape_debug());
    Err(format!(
        "{new} is '{new_value}' but {old}, the old name of the same setting, is '{old_value}': remove one of them"
    ))
}
