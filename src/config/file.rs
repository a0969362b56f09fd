//! Reads the settings file of `--config`: TOML, YAML or JSON. Errors never quote its lines, which may hold a password.

use std::collections::BTreeMap;
use std::path::Path;

use super::document::{self, MapEntry, Value, is_unusual_space};
use super::error::ConfigError;
use super::setting::{Setting, ValueKind};
use super::store::StoreSettings;
use super::table::{SETTINGS, find_setting};
use crate::host::redact::HIDDEN;
use crate::host::text_file;
use crate::types::nearest_name;

/// Maximum number of characters of an unknown key that an error quotes.
const QUOTED_KEY_MAX_CHARS: usize = 32;

/// Values by key, without the null ones.
type Values = BTreeMap<String, String>;

pub(super) fn read(path: &Path) -> Result<(Values, Vec<StoreSettings>), ConfigError> {
    let file_error = |reason: String| ConfigError::File { file: path.to_owned(), reason };
    let parse = match path.extension().and_then(|extension| extension.to_str()).map(str::to_lowercase).as_deref() {
        Some("toml") => document::from_toml,
        Some("yaml" | "yml") => document::from_yaml,
        Some("json") => document::from_json,
        _ => return Err(file_error("the file name must end in .toml, .yaml, .yml or .json".to_owned())),
    };

    text_file::read(path).and_then(|text| parse(&text)).and_then(split_settings).map_err(file_error)
}

/// Splits a parsed file into the node's settings and the stores.
fn split_settings(root: Value) -> Result<(Values, Vec<StoreSettings>), String> {
    let fields = match root {
        Value::Map(fields) => fields,
        Value::Null => Vec::new(),
        Value::Text(text) if text.contains(is_unusual_space) => {
            return Err(
                "expected keys and values; replace the no-break or invisible spaces by ordinary ones".to_owned()
            );
        }
        _ => return Err("expected keys and values; in YAML, a space must follow each colon".to_owned()),
    };
    let mut settings = Vec::new();
    let mut stores = Vec::new();
    let mut dotted_store = Vec::new();
    for field in fields {
        match (field.key.as_str(), field.key.strip_prefix("store.")) {
            ("store", _) => stores = store_tables(field)?,
            // TOML's `store.url = …` also works in YAML and JSON.
            (_, Some(key)) => dotted_store.push(MapEntry { key: key.to_owned(), ..field }),
            _ => settings.push(field),
        }
    }
    stores.extend(Some(dotted_store).filter(|fields| !fields.is_empty()));

    let names: Vec<&str> = SETTINGS.iter().flat_map(Setting::names).chain(["store"]).collect();
    let values = scalars(settings, &names)?;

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

/// Checks that each field has one of these `names`, and a single value or a permitted list.
fn scalars(fields: Vec<MapEntry>, names: &[&str]) -> Result<Values, String> {
    let mut values = Values::new();
    for field in fields {
        if !names.contains(&field.key.as_str()) {
            return Err(unknown_key(&field, names));
        }
        let MapEntry { key, line, value } = field;
        let setting = find_setting(&key);
        let kind = setting.map_or_else(|| StoreSettings::kind_of(&key), |setting| setting.kind);

        match value {
            Value::Text(text)
                if setting.is_some_and(Setting::holds_credentials) && document::is_variable_reference(&text) =>
            {
                return Err(format!(
                    "line {line}: {key} refers to a variable, which this setting does not expand: remove the key, and \
                     set its NATS_RING_ variable instead"
                ));
            }
            Value::Text(text) if kind == ValueKind::Number => _ = values.insert(key, decimal(text)),
            Value::Text(text) => _ = values.insert(key, text),
            // Treating it as unset would turn authentication off.
            Value::Null if setting.is_some_and(Setting::holds_credentials) => {
                return Err(format!(
                    "line {line}: {key} has no value: give it one or remove the key; in YAML, put a value that starts \
                     with '#' or '&' in quotes"
                ));
            }
            Value::Null => {}
            Value::List(items) if kind == ValueKind::List => {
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

    let advice = match nearest_name(&name, names.iter().copied()) {
        _ if key.contains(is_unusual_space) => "it has a no-break or invisible space; remove that".to_owned(),
        Some(nearest) if rest.is_empty() => format!("did you mean `{nearest}`?"),
        _ if find_setting(key).is_some() => "it is a setting of the node, so put it before the stores".to_owned(),
        _ if names == StoreSettings::NAMES => format!("expected one of `{}`", names.join("`, `")),
        _ => "the keys are the flags in 'nats-ring config --help', without their dashes".to_owned(),
    };
    format!("line {line}: unknown key `{name}{rest}`: {advice}")
}

/// Rewrites a number in plain decimal notation. Returns any other text unchanged.
fn decimal(text: String) -> String {
    let digits = text.replace('_', "");
    let in_radix = |(prefix, radix)| i128::from_str_radix(digits.strip_prefix(prefix)?, radix).ok();
    let integer = [("0x", 16), ("0o", 8), ("0b", 2), ("", 10)].into_iter().find_map(in_radix);
    let float = || digits.parse::<f64>().ok().filter(|number| number.is_finite()).map(|number| number.to_string());

    integer.map(|number| number.to_string()).or_else(float).unwrap_or(text)
}
