//! Validated configuration of the program.
//!
//! [`Settings`] holds the raw strings from flags, environment and file, merged by precedence. `Config::new` turns them
//! into a [`Config`], or a [`ConfigError`] that names the field, the value and the accepted range.
//!
//! Start at `node`. `file` (with `document`) and `nats_context` (with `context_values`) read layers of settings, and
//! `secret_file` reads a secret. `parse` checks single values. `nats`, `store` and `extended` validate the NATS,
//! database and remaining settings.

mod context_values;
mod document;
mod error;
mod extended;
mod file;
mod keys;
mod nats;
mod nats_context;
mod node;
mod parse;
mod secret_file;
mod settings;
mod store;

pub use error::ConfigError;
pub(crate) use extended::{ExtendedConfig, ExtendedSettings, HttpLogin};
pub(crate) use file::read_stores;
pub(crate) use keys::{RENAMED, SECRETS, is_secret_or_its_file};
pub use nats::{DEFAULT_NATS, NatsConfig, NatsLogin, NatsTls};
pub(crate) use nats_context::with_context;
pub use node::{Config, LogFormat};
pub(crate) use parse::{is_same_value, quoted};
pub(crate) use secret_file::secret_or_file;
pub use settings::Settings;
pub(crate) use store::{Lookup, StoreConfig, StoreMode, StoreSettings};
