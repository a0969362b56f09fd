//! Validated configuration of the program.
//!
//! [`SettingSources`] merges the raw strings from flags, environment and file by precedence. `Config::new` turns them
//! into a [`Config`], or a [`ConfigError`] that names the field, the value and the accepted range.
//!
//! Start at `table`, which lists every `setting`, and `layers`, which merges their sources. `file` (with `document`) and
//! `nats_context` (with `context_values`) read two of the sources, and `secret_file` reads a secret. `parse` checks
//! single values. `node`, `nats` (with `nats_settings`), `http_login` and `store` validate the settings of a node.
//! `command` has the additional rules for client commands.

mod command;
mod context_values;
pub(crate) mod document;
mod error;
mod file;
mod http_login;
mod layers;
mod nats;
mod nats_context;
mod nats_settings;
mod node;
pub(crate) mod parse;
mod secret_file;
mod setting;
mod store;
mod table;

pub(crate) use command::resolve_for_command;
pub(crate) use error::ConfigError;
pub(crate) use http_login::HttpLogin;
pub(crate) use layers::SettingOrigin;
pub(crate) use layers::{ResolvedSettings, SettingSources};
pub(crate) use nats::{NatsConfig, NatsLogin};
pub(crate) use nats_context::with_context;
pub(crate) use nats_settings::NatsSettings;
pub(crate) use node::{Config, LogFormat};
pub(crate) use setting::{Setting, SettingGroup, SettingScope, VARIABLE_PREFIX, ValueKind, variable_name};
pub(crate) use store::{Lookup, StoreConfig, StoreMode, StoreSettings};
pub(crate) use table::DEFAULT_NATS;
pub(crate) use table::{SETTINGS, find_setting};

/// Exported as `internals::config`.
#[cfg(feature = "internals")]
pub(crate) mod for_tests {
    pub use crate::config::error::ConfigError;
    pub use crate::config::layers::SettingSources;
    pub use crate::config::nats::NatsLogin;
    pub use crate::config::node::{Config, LogFormat};
}
