//! Settings of the backing databases: the `[store]` sections of the settings file. Each store serves the keys with one
//! prefix.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::error::ConfigError;
use super::parse;
use super::setting::ValueKind;
use crate::host::redact;

/// Characters to percent-encode in a substituted URL component. The colon is exempt, so that a variable can hold
/// `host:port`.
const URL_COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');

/// Defaults of the settings that have one.
const DEFAULTS: [(&str, &str); 8] = [
    ("prefix", ""),
    ("ttl", "10m"),
    ("stale-while-revalidate", "0s"),
    ("stale-if-error", "0s"),
    ("missing-for", "1s"),
    ("timeout", "3s"),
    ("connections", "4"),
    ("write-delay", "200ms"),
];

/// One store's unvalidated settings, by key.
/// Not `Debug`, because the URL may contain a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct StoreSettings(BTreeMap<String, String>);

/// How writes reach the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StoreMode {
    /// Writes stay in the cache.
    Read,
    /// A write is acknowledged once the database has it.
    WriteThrough,
    /// Writes reach the database asynchronously, after this delay.
    WriteBehind(Duration),
}

/// How a key is looked up in the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Lookup {
    /// Finds the row of `table` by its `key` column. The value is the `value` column, or else the whole row as JSON.
    Table { table: String, key: String, value: Option<String> },
    /// Runs this query with the key as `$1`. The first row is the value.
    Query(String),
}

/// One store's validated settings.
/// Not `Debug`, because the URL may contain a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct StoreConfig {
    /// May contain a password.
    pub(crate) url: String,
    /// Prefix of the keys that this store serves. The rest of the key is used for the lookup.
    pub(crate) prefix: String,
    pub(crate) lookup: Lookup,
    pub(crate) content_type: Option<String>,
    /// TTL of loaded entries.
    pub(crate) ttl: Duration,
    /// How long after `ttl` the old value is served during a reload.
    pub(crate) stale_while_revalidate: Duration,
    /// How long after `ttl` the old value is served if reloading fails.
    pub(crate) stale_if_error: Duration,
    /// How long "not found" is cached.
    pub(crate) missing_for: Duration,
    /// Time limit for one query.
    pub(crate) timeout: Duration,
    /// Maximum number of connections, and of concurrent loads.
    pub(crate) connections: usize,
    pub(crate) mode: StoreMode,
    /// The settings give no mode, so a caller may expect a write to reach the database.
    pub(crate) rejects_writes: bool,
    /// PostgreSQL notification channel on which the database announces changed keys.
    pub(crate) notify: Option<String>,
}

/// Validates the stores, expanding variables from this process's environment. Prefixes must be unique.
pub(super) fn checked(stores: Vec<StoreSettings>) -> Result<Vec<StoreConfig>, ConfigError> {
    let mut prefixes = BTreeSet::new();
    if let Some(duplicate) = stores.iter().find(|store| !prefixes.insert(store.value("prefix"))) {
        let limit = "two stores have this prefix; each needs its own".to_owned();
        return Err(ConfigError::Invalid { field: "store.prefix", given: duplicate.value("prefix").to_owned(), limit });
    }

    stores.into_iter().map(|store| store.check(|name| std::env::var(name).ok())).collect()
}

impl StoreSettings {
    /// Keys of a store in a settings file.
    pub(crate) const NAMES: [&str; 16] = [
        "url",
        "prefix",
        "table",
        "key",
        "value",
        "query",
        "content-type",
        "ttl",
        "stale-while-revalidate",
        "stale-if-error",
        "missing-for",
        "timeout",
        "connections",
        "mode",
        "write-delay",
        "notify",
    ];

    pub(super) fn new(values: BTreeMap<String, String>) -> Result<Self, String> {
        if values.contains_key("url") { Ok(Self(values)) } else { Err("the key `url` is missing".to_owned()) }
    }

    /// The value that the settings file gives.
    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(crate) fn default_value(name: &str) -> Option<&'static str> {
        DEFAULTS.iter().find(|(key, _)| *key == name).map(|(_, value)| *value)
    }

    /// The value of a setting that is required or has a default.
    fn value(&self, name: &str) -> &str {
        self.get(name).or(Self::default_value(name)).unwrap_or_default()
    }

    /// Parses the setting `store.NAME`.
    fn parsed<T>(&self, field: &'static str, parser: fn(&str) -> parse::Parsed<T>) -> Result<T, ConfigError> {
        parse::checked(field, self.value(field.trim_start_matches("store.")), parser)
    }

    /// Validates the settings. `variable` looks up an environment variable.
    ///
    /// # Errors
    /// Returns [`ConfigError::Invalid`] for the first invalid setting.
    fn check(self, variable: impl Fn(&str) -> Option<String>) -> Result<StoreConfig, ConfigError> {
        let invalid = |field, given: &str, limit: &str| ConfigError::invalid(field, parse::quoted(given), limit);

        let given = |name| self.get(name).map(str::to_owned);
        let url = self.value("url");
        let prefix = self.value("prefix");

        let lookup = match (given("table"), given("key"), given("value"), given("query")) {
            (Some(table), Some(key), value, None) => Lookup::Table { table, key, value },
            (None, None, None, Some(query)) => Lookup::Query(query),
            _ => {
                let limit =
                    "set either table and key (optionally value, to select one column), or query with $1 for the key";
                return Err(invalid("store", prefix, limit));
            }
        };

        let mode = match self.get("mode").unwrap_or("read") {
            "read" => StoreMode::Read,
            "write-through" => StoreMode::WriteThrough,
            "write-behind" => StoreMode::WriteBehind(self.parsed("store.write-delay", parse::write_delay)?),
            other => return Err(invalid("store.mode", other, "expected read, write-through or write-behind")),
        };

        if mode != StoreMode::Read && !matches!(lookup, Lookup::Table { value: Some(_), .. }) {
            let limit = "write-through and write-behind require table, key and value (the value column)";
            return Err(invalid("store", prefix, limit));
        }

        if let Some(channel) = self.get("notify")
            && url.trim_start().starts_with("sqlite:")
        {
            return Err(invalid("store.notify", channel, "change notifications require PostgreSQL"));
        }

        Ok(StoreConfig {
            connections: self.parsed("store.connections", parse::store_connections)?,
            url: expand_variables(url, variable)?,
            prefix: prefix.to_owned(),
            lookup,
            content_type: given("content-type"),
            ttl: self.parsed("store.ttl", parse::store_ttl)?,
            stale_while_revalidate: self.parsed("store.stale-while-revalidate", parse::store_span)?,
            stale_if_error: self.parsed("store.stale-if-error", parse::store_span)?,
            missing_for: self.parsed("store.missing-for", parse::store_span)?,
            timeout: self.parsed("store.timeout", parse::store_timeout)?,
            mode,
            rejects_writes: self.get("mode").is_none(),
            notify: given("notify"),
        })
    }

    pub(super) fn kind_of(name: &str) -> ValueKind {
        if name == "connections" { ValueKind::Number } else { ValueKind::Text }
    }
}

/// Expands each `${NAME}` from the environment. The value is percent-encoded unless it is the whole URL or part of an
/// `sqlite:` URL.
fn expand_variables(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<String, ConfigError> {
    let invalid = |given: &str, limit: &str| ConfigError::invalid("store.url", given, limit);

    let mut out = String::new();
    let mut rest = url.trim();
    while let Some((before, after)) = rest.split_once("${") {
        let (name, after) = after.split_once('}').ok_or_else(|| invalid(redact::HIDDEN, "'${' without '}'"))?;
        let value =
            variable(name).ok_or_else(|| invalid(&format!("${{{name}}}"), "the environment variable is not set"))?;
        let value = value.trim();

        out.push_str(before);

        // A whole URL or an SQLite file path is inserted verbatim.
        if url.trim() == format!("${{{name}}}") || url.trim().starts_with("sqlite:") {
            out.push_str(value);
        } else {
            out.extend(utf8_percent_encode(value, URL_COMPONENT));
        }

        rest = after;
    }

    Ok(out + rest)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn variables_expand_to_a_whole_url_or_an_encoded_component() {
        let variable = |name: &str| match name {
            "URL" => Some("postgres://a:b@c/d\n".to_owned()),
            "PASSWORD" => Some("p@ss/word".to_owned()),
            _ => None,
        };

        assert_eq!(expand_variables("${URL}", variable).unwrap(), "postgres://a:b@c/d");
        let parts = expand_variables("postgres://app:${PASSWORD}@db/shop", variable).unwrap();
        assert_eq!(parts, "postgres://app:p%40ss%2Fword@db/shop");
        assert_eq!(expand_variables("sqlite:${FILE}", |_| Some("/a b/c.db".into())).unwrap(), "sqlite:/a b/c.db");
        assert!(expand_variables("${NONE}", variable).unwrap_err().to_string().contains("${NONE}"));
        assert!(expand_variables("x${URL", variable).is_err());
    }
}
