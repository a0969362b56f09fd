//! Unvalidated settings as strings: reading them from a file, and merging layers (flags, environment, file) by
//! precedence.

use std::path::Path;

use config::{File, FileFormat, Map, Source, Value};
use serde::Deserialize;

use super::{AddedSettings, ConfigError, is_same_value, store, text};
use crate::host::text_file;

/// Settings whose values are always strings, even if they look like numbers or booleans.
const STRING_SETTINGS: [&str; 10] = [
    "node",
    "platform",
    "zone",
    "context",
    "nats-user",
    "nats-password",
    "nats-token",
    "http-token",
    "http-user",
    "http-password",
];

/// Keys that were renamed: the new name and the old one. Files may use either.
pub(super) const RENAMED: [(&str, &str); 3] =
    [("data-dir", "keep"), ("snapshot-interval", "keep-every"), ("supervise", "watched")];

/// One layer of unvalidated settings, `None` where unset. Keys in a file match the flag names, such as `kv-replicas`.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// This node's name.
    pub node: Option<String>,
    /// Servers, comma-separated.
    pub nats: Option<String>,
    /// Name of a context of the `nats` command line.
    pub context: Option<String>,
    /// User name for NATS.
    pub nats_user: Option<String>,
    /// Password for NATS.
    pub nats_password: Option<String>,
    /// Token for NATS.
    pub nats_token: Option<String>,
    /// Path of a `.creds` file.
    pub nats_creds: Option<String>,
    /// Path of a file with an nkey seed.
    pub nats_nkey: Option<String>,
    /// Path of the CA certificates to trust.
    pub nats_ca: Option<String>,
    /// Path of the client certificate.
    pub nats_cert: Option<String>,
    /// Path of the client certificate's private key.
    pub nats_key: Option<String>,
    /// `true` or `false`: whether to start the TLS handshake before the server sends `INFO`.
    pub nats_tls_first: Option<String>,
    /// Prefix of reply subjects.
    pub nats_inbox_prefix: Option<String>,
    /// HTTP listen address.
    pub http: Option<String>,
    /// Number of partitions.
    pub partitions: Option<String>,
    /// Hash function that maps keys to partitions.
    pub key_hash: Option<String>,
    /// Name of the ring.
    pub platform: Option<String>,
    /// Failure zone.
    pub zone: Option<String>,
    /// Share of the partitions, relative to other nodes.
    pub weight: Option<String>,
    /// Lease duration.
    pub lease: Option<String>,
    /// Memory limit.
    pub memory: Option<String>,
    /// Replicas per partition.
    pub replicas: Option<String>,
    /// Default consistency level.
    pub consistency: Option<String>,
    /// Policy for a partition that loses all replicas.
    pub on_loss: Option<String>,
    /// Maximum number of concurrent full syncs that this node sends.
    pub copy_parallel: Option<String>,
    /// Combined rate limit of full syncs, in bytes per second.
    pub copy_rate: Option<String>,
    /// How long an offline node's replicas are reserved for its return.
    pub return_delay: Option<String>,
    /// How long this node's replicas are reserved after it is evicted.
    pub evicted_delay: Option<String>,
    /// The data directory: `data-dir` in files, or by its old name, `keep`.
    #[serde(alias = "data-dir")]
    pub keep: Option<String>,
    /// JetStream replicas of the ring's bucket.
    pub kv_replicas: Option<String>,
    /// How long to wait for NATS.
    pub wait: Option<String>,
    /// `text` or `json`.
    pub log_format: Option<String>,
}

macro_rules! merged {
    ($upper:expr, $lower:expr, $($field:ident),+ $(,)?) => {
        Settings { $($field: $upper.$field.or($lower.$field)),+ }
    };
}

impl Settings {
    /// Reads a TOML, YAML or JSON file. The extension selects the format.
    ///
    /// # Errors
    /// Returns [`ConfigError::File`] if the file cannot be read or parsed, or has an unknown key.
    pub fn from_file(path: &Path) -> Result<Self, ConfigError> {
        Self::read_file(path).map(|(settings, _)| settings)
    }

    /// Like `from_file`, but also returns the `AddedSettings`.
    pub(crate) fn read_file(path: &Path) -> Result<(Self, AddedSettings), ConfigError> {
        let fail = |reason: String| ConfigError::File { file: path.to_owned(), reason };
        let format = match path.extension().and_then(|extension| extension.to_str()).map(str::to_lowercase).as_deref() {
            Some("toml") => FileFormat::Toml,
            Some("yaml" | "yml") => FileFormat::Yaml,
            Some("json") => FileFormat::Json,
            _ => return Err(fail("the file name must end in .toml, .yaml, .yml or .json".to_owned())),
        };
        let text = text_file::read(path).map_err(&fail)?;
        let read = config::Config::builder().add_source(File::from_str(&text, format)).build();
        read.and_then(|read| split_settings(read, &text))
            .map_err(|error| fail(with_all_names(&one_line(&error.to_string()))))
    }

    /// Merges two layers, taking values from `lower` only where `self` has none.
    #[must_use]
    pub fn or(self, mut lower: Self) -> Self {
        lower.clear_overridden_logins(&self);
        merged!(
            self,
            lower,
            node,
            nats,
            context,
            nats_user,
            nats_password,
            nats_token,
            nats_creds,
            nats_nkey,
            nats_ca,
            nats_cert,
            nats_key,
            nats_tls_first,
            nats_inbox_prefix,
            http,
            partitions,
            key_hash,
            platform,
            zone,
            weight,
            lease,
            memory,
            replicas,
            consistency,
            on_loss,
            copy_parallel,
            copy_rate,
            return_delay,
            evicted_delay,
            keep,
            kv_replicas,
            wait,
            log_format,
        )
    }

    /// An authentication method in `upper` replaces any other method in this layer. The user and password may come from
    /// different layers.
    fn clear_overridden_logins(&mut self, upper: &Self) {
        let whole = upper.nats_token.is_some() || upper.nats_creds.is_some() || upper.nats_nkey.is_some();
        if whole {
            (self.nats_user, self.nats_password) = (None, None);
        }
        if whole || upper.nats_user.is_some() || upper.nats_password.is_some() {
            (self.nats_token, self.nats_creds, self.nats_nkey) = (None, None, None);
        }
    }
}

/// Splits a parsed file into `Settings` and `AddedSettings`. The latter's keys are removed first, because `Settings`
/// rejects unknown keys.
fn split_settings(read: config::Config, text: &str) -> Result<(Settings, AddedSettings), config::ConfigError> {
    let (mut all, mut added) = (read.collect()?, AddedSettings::default());
    for (new, old) in RENAMED {
        merge_old_name(&mut all, new, old)?;
    }
    for name in STRING_SETTINGS {
        if let Some(value) = all.remove(name) {
            all.insert(name.to_owned(), text::as_written(text, name, value));
        }
    }
    if let Some(stores) = all.remove("store") {
        added.stores = store::read(stores).map_err(|error| config::ConfigError::Message(format!("store: {error}")))?;
    }
    for name in AddedSettings::NAMES.iter().copied() {
        if let Some(value) = all.remove(name) {
            let text = Option::<String>::deserialize(value);
            added.set(name, text.map_err(|error| config::ConfigError::Message(format!("{name}: {error}")))?);
        }
    }
    let settings = Settings::deserialize(Value::new(None, all))?;
    Ok((settings, added))
}

/// Moves the value of the key `old` to `new`. Both may be present only with the same value.
fn merge_old_name(all: &mut Map<String, Value>, new: &str, old: &str) -> Result<(), config::ConfigError> {
    let mut take = |name: &str| {
        let text = all.remove(name).map_or(Ok(None), Option::<String>::deserialize);
        text.map_err(|error| config::ConfigError::Message(format!("{name}: {error}")))
    };
    let text = match (take(new)?, take(old)?) {
        (Some(a), Some(b)) if !is_same_value(new, &a, &b) => {
            let (a, b) = (a.escape_debug(), b.escape_debug());
            return Err(config::ConfigError::Message(format!(
                "{new} is '{a}' but {old}, the old name of the same setting, is '{b}': remove one of them"
            )));
        }
        (a, b) => a.or(b),
    };
    all.extend(text.map(|text| (new.to_owned(), Value::new(None, text))));
    Ok(())
}

/// Serde's list of known keys has only the fields of [`Settings`]. Adds the other keys and drops the old name `keep`.
fn with_all_names(text: &str) -> String {
    let rest = format!(", `log-format`, `{}`, `store`", AddedSettings::NAMES.join("`, `"));
    text.replace(", `keep`,", ",").replace(", `log-format`", &rest)
}

/// Joins a multi-line parser error into one line, dropping source excerpts (lines with a `|` gutter), which could
/// contain a password.
fn one_line(text: &str) -> String {
    let is_excerpt = |line: &&str| line.trim_start_matches(|c: char| c == ' ' || c.is_ascii_digit()).starts_with('|');
    text.lines().filter(|line| !is_excerpt(line)).flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}
