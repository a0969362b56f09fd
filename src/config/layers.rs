//! Resolves settings for every command: flags over environment variables over the settings file.
//!
//! A value is checked, and a secret's file is read, only when a command asks for it. An operator can therefore use the
//! nodes' settings file without access to the secrets that only the nodes need.

use std::collections::BTreeMap;
use std::path::PathBuf;

use config::{Map, Source, Value};
use parking_lot::Mutex;

use super::error::ConfigError;
use super::nats_settings::NatsSettings;
use super::secret_file::secret_or_file;
use super::setting::{Setting, SettingGroup, SettingScope, variable_name};
use super::store::{self, StoreConfig, StoreSettings};
use super::table::{SETTINGS, find_setting};
use super::{file, parse};

/// The authentication methods of NATS and of HTTP, each with its settings.
const LOGIN_METHODS: [&[&[&str]]; 2] = [
    &[&["nats-user", "nats-password"], &["nats-token"], &["nats-creds"], &["nats-nkey"]],
    &[&["http-user", "http-password"], &["http-token"]],
];

/// The inputs of one command. Values stand under the name by which they were given.
#[derive(Clone, Default)]
pub struct SettingSources {
    /// The values of flags, by their names without dashes.
    pub flags: BTreeMap<String, String>,
    /// The values of environment variables, by the names of their flags.
    pub variables: BTreeMap<String, String>,
    /// A TOML, YAML or JSON file. The extension selects the format.
    pub file: Option<PathBuf>,
}

impl SettingSources {
    /// Whether a flag or variable gives the setting.
    pub(crate) fn gives(&self, name: &str) -> bool {
        self.flags.contains_key(name) || self.variables.contains_key(name)
    }

    /// Reads the file, and merges the sources.
    ///
    /// # Errors
    /// Fails if the settings file cannot be used.
    pub fn resolve(self) -> Result<ResolvedSettings, ConfigError> {
        let (from_file, stores) = self.file.as_deref().map(file::read).transpose()?.unwrap_or_default();

        let merged = config::Config::builder()
            .add_source(SettingLayer { origin: "file", values: from_file })
            .add_source(SettingLayer { origin: "variable", values: self.variables })
            .add_source(SettingLayer { origin: "flag", values: self.flags })
            .build();
        let values = merged.and_then(|merged| merged.collect()).map_err(|error| ConfigError::File {
            file: self.file.clone().unwrap_or_default(),
            reason: error.to_string(),
        })?;

        Ok(ResolvedSettings { values, secrets: Mutex::default(), file: self.file, stores })
    }
}

#[derive(Debug, Clone)]
struct SettingLayer {
    origin: &'static str,
    values: BTreeMap<String, String>,
}

impl Source for SettingLayer {
    fn clone_into_box(&self) -> Box<dyn Source + Send + Sync> {
        Box::new(self.clone())
    }

    /// A value also clears, in the lower layers, its setting's other names and any other authentication method.
    fn collect(&self) -> Result<Map<String, Value>, config::ConfigError> {
        let origin = self.origin.to_owned();
        let mut values = Map::new();

        for given in self.values.keys().filter_map(|name| find_setting(name)) {
            let replaced = SETTINGS.iter().filter(|other| replaces(given.name, other.name));
            values.extend(replaced.flat_map(|other| other.names()).map(|name| (name.to_owned(), Value::default())));
        }
        for (name, text) in &self.values {
            values.insert(name.clone(), Value::new(Some(&origin), text.as_str()));
        }

        Ok(values)
    }
}

pub(super) fn is_login(setting: &Setting) -> bool {
    LOGIN_METHODS.into_iter().flatten().any(|method| method.contains(&setting.name))
}

fn replaces(upper: &str, lower: &str) -> bool {
    let are_different_methods = |methods: &&[&[&str]]| {
        let method_of = |name| methods.iter().position(|settings| settings.contains(&name));
        method_of(upper).zip(method_of(lower)).is_some_and(|(a, b)| a != b)
    };

    upper == lower || LOGIN_METHODS.iter().any(are_different_methods)
}

/// Where a value was given.
#[derive(Clone)]
pub(crate) enum SettingOrigin {
    Flag(String),
    Variable(String),
    File,
}

/// The winning value of each setting, as unvalidated text.
pub struct ResolvedSettings {
    values: Map<String, Value>,
    /// The secrets that have been read. Their files may be pipes, which can be read only once.
    secrets: Mutex<BTreeMap<&'static str, Result<Option<String>, ConfigError>>>,
    pub(crate) file: Option<PathBuf>,
    pub(crate) stores: Vec<StoreSettings>,
}

impl ResolvedSettings {
    /// The value that was given under any name of the setting.
    ///
    /// # Errors
    /// Fails if the file with a secret cannot be used.
    pub(crate) fn text(&self, name: &str) -> Result<Option<String>, ConfigError> {
        let Some(setting) = find_setting(name) else { return Ok(None) };
        let value = self.given_as(setting.name);

        if let Some(file) = setting.secret_file {
            let mut secrets = self.secrets.lock();
            let read = || secret_or_file(setting.name, value, self.given_as(file));
            return secrets.entry(setting.name).or_insert_with(read).clone();
        }

        Ok(value)
    }

    /// Sets a default that depends on other settings.
    #[cfg(feature = "cli")]
    pub(crate) fn set_default(&mut self, name: &'static str, value: &str) -> Result<(), ConfigError> {
        if self.optional(name, |_| Ok(()))?.is_none() {
            self.values.insert(name.to_owned(), Value::new(Some(&"default".to_owned()), value));
        }

        Ok(())
    }

    /// Fails if [`Self::text`] fails for any setting.
    pub(crate) fn check_sources(&self) -> Result<(), ConfigError> {
        SETTINGS.iter().try_for_each(|setting| self.text(setting.name).map(drop))
    }

    /// Parses a setting that has a default. `parse` fails with a description of the accepted values.
    pub(crate) fn value<T>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<T, ConfigError> {
        parse::setting(name, self.text(name)?, parse)
    }

    /// Parses a setting if it was given.
    pub(crate) fn optional<T>(
        &self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, ConfigError> {
        parse::optional(name, self.text(name)?, parse)
    }

    pub(crate) fn origin(&self, name: &str) -> Option<SettingOrigin> {
        find_setting(name)?.names().find_map(|name| self.origin_as(name))
    }

    /// The settings of the connection to NATS.
    pub(crate) fn nats(&self) -> Result<NatsSettings, ConfigError> {
        let mut given = NatsSettings::default();

        for setting in SETTINGS {
            if setting.group == SettingGroup::Nats && setting.scope == SettingScope::Everywhere {
                given.set(setting.name, self.text(setting.name)?);
            }
        }

        Ok(given)
    }

    /// Validates the backing databases.
    pub(crate) fn store_configs(&self) -> Result<Vec<StoreConfig>, ConfigError> {
        store::checked(self.stores.clone())
    }

    /// Drops the file's values of the selected settings.
    pub(super) fn ignore_in_file(&mut self, is_selected: fn(&Setting) -> bool) {
        self.values
            .retain(|name, value| value.origin() != Some("file") || !find_setting(name).is_some_and(is_selected));
    }

    fn given_as(&self, name: &str) -> Option<String> {
        self.values.get(name)?.clone().into_string().ok()
    }

    fn origin_as(&self, name: &str) -> Option<SettingOrigin> {
        match self.values.get(name)?.origin()? {
            "flag" => Some(SettingOrigin::Flag(format!("--{name}"))),
            "variable" => Some(SettingOrigin::Variable(variable_name(name))),
            "file" => Some(SettingOrigin::File),
            _ => None,
        }
    }
}
