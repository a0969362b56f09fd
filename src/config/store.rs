//! Settings of the backing databases: the `[store]` sections of the settings file. Each store serves the keys with one
//! prefix.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;

use super::error::ConfigError;
use super::parse;

/// Characters to percent-encode in a substituted URL component. The colon is exempt, so that a variable can hold
/// `host:port`.
const URL_COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b':');

/// One store's unvalidated settings.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(crate) struct StoreSettings {
    url: String,
    #[serde(default)]
    prefix: String,
    table: Option<String>,
    key: Option<String>,
    value: Option<String>,
    query: Option<String>,
    content_type: Option<String>,
    ttl: Option<String>,
    stale_while_revalidate: Option<String>,
    stale_if_error: Option<String>,
    missing_for: Option<String>,
    timeout: Option<String>,
    connections: Option<u32>,
    mode: Option<String>,
    write_delay: Option<String>,
    notify: Option<String>,
}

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
    /// PostgreSQL notification channel on which the database announces changed keys.
    pub(crate) notify: Option<String>,
}

impl fmt::Debug for StoreSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreSettings").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl fmt::Debug for StoreConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoreConfig")
            .field("prefix", &self.prefix)
            .field("lookup", &self.lookup)
            .finish_non_exhaustive()
    }
}

/// Validates the stores, expanding variables from this process's environment. Prefixes must be unique.
pub(super) fn checked(stores: Vec<StoreSettings>) -> Result<Vec<StoreConfig>, ConfigError> {
    let mut prefixes = BTreeSet::new();
    if let Some(duplicate) = stores.iter().find(|store| !prefixes.insert(store.prefix.clone())) {
        let limit = "two stores have this prefix; each needs its own".to_owned();
        return Err(ConfigError::Invalid { field: "store.prefix", given: duplicate.prefix.clone(), limit });
    }
    stores.into_iter().map(|store| store.check(|name| std::env::var(name).ok())).collect()
}

/// Deserialises a single store or a list of stores.
pub(super) fn read(value: config::Value) -> Result<Vec<StoreSettings>, config::ConfigError> {
    match value.clone().into_array() {
        Ok(stores) => stores.into_iter().map(StoreSettings::deserialize).collect(),
        Err(_) => Ok(vec![StoreSettings::deserialize(value)?]),
    }
}

impl StoreSettings {
    /// Validates the settings. `variable` looks up an environment variable.
    ///
    /// # Errors
    /// Returns [`ConfigError::Invalid`] for the first invalid setting.
    fn check(self, variable: impl Fn(&str) -> Option<String>) -> Result<StoreConfig, ConfigError> {
        let invalid =
            |field, given: String, limit: &str| ConfigError::Invalid { field, given, limit: limit.to_owned() };
        let lookup = match (self.table, self.key, self.query) {
            (Some(table), Some(key), None) => Lookup::Table { table, key, value: self.value },
            (None, None, Some(query)) if self.value.is_none() => Lookup::Query(query),
            _ => {
                let limit =
                    "set either table and key (optionally value, to select one column), or query with $1 for the key";
                return Err(invalid("store", self.prefix, limit));
            }
        };
        let mode = match self.mode.as_deref().unwrap_or("read") {
            "read" => StoreMode::Read,
            "write-through" => StoreMode::WriteThrough,
            "write-behind" => StoreMode::WriteBehind(parse::or_default(
                "store.write-delay",
                self.write_delay,
                "200ms",
                parse::write_delay,
            )?),
            other => {
                return Err(invalid("store.mode", other.to_owned(), "expected read, write-through or write-behind"));
            }
        };
        if mode != StoreMode::Read && !matches!(lookup, Lookup::Table { value: Some(_), .. }) {
            return Err(invalid(
                "store",
                self.prefix,
                "write-through and write-behind require table, key and value (the value column)",
            ));
        }
        if self.notify.is_some() && self.url.trim_start().starts_with("sqlite:") {
            return Err(invalid(
                "store.notify",
                self.notify.unwrap_or_default(),
                "change notifications require PostgreSQL",
            ));
        }
        let span = |field, text: Option<String>, default| parse::or_default(field, text, default, parse::store_span);
        let connections = self.connections.unwrap_or(4);
        if !(1..=100).contains(&connections) {
            return Err(invalid("store.connections", connections.to_string(), "expected a number from 1 to 100"));
        }
        Ok(StoreConfig {
            url: expand_variables(&self.url, variable)?,
            prefix: self.prefix,
            lookup,
            content_type: self.content_type,
            ttl: parse::or_default("store.ttl", self.ttl, "10m", parse::store_ttl)?,
            stale_while_revalidate: span("store.stale-while-revalidate", self.stale_while_revalidate, "0s")?,
            stale_if_error: span("store.stale-if-error", self.stale_if_error, "0s")?,
            missing_for: span("store.missing-for", self.missing_for, "1s")?,
            timeout: parse::or_default("store.timeout", self.timeout, "3s", parse::store_timeout)?,
            connections: connections as usize,
            mode,
            notify: self.notify,
        })
    }
}

/// Expands each `${NAME}` from the environment. The value is percent-encoded unless it is the whole URL or part of an
/// `sqlite:` URL.
fn expand_variables(url: &str, variable: impl Fn(&str) -> Option<String>) -> Result<String, ConfigError> {
    let invalid = |given: &str, limit: &str| ConfigError::Invalid {
        field: "store.url",
        given: given.to_owned(),
        limit: limit.to_owned(),
    };
    let (mut out, mut rest) = (String::new(), url.trim());
    while let Some((before, after)) = rest.split_once("${") {
        let (name, after) = after.split_once('}').ok_or_else(|| invalid("…", "'${' without '}'"))?;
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
