//! Validated configuration of the program.
//!
//! [`Settings`] holds the raw strings from flags, environment and file, merged by precedence. `Config::new` turns them
//! into a [`Config`], or a [`ConfigError`] that names the field, the value and the accepted range.
//!
//! Start at `node`. `file` and `nats_context` read layers of settings, and `parse` checks single values. `nats`,
//! `store` and `extended` validate the NATS, database and remaining settings.

mod error;
mod extended;
mod file;
mod keys;
mod nats;
mod nats_context;
mod node;
mod parse;
mod settings;
mod store;

pub use error::ConfigError;
pub(crate) use extended::{ExtendedConfig, ExtendedSettings, HttpLogin};
pub(crate) use file::read_stores;
pub use nats::{DEFAULT_NATS, NatsConfig, NatsLogin, NatsTls};
pub use node::{Config, LogFormat};
pub(crate) use parse::is_same_value;
pub use settings::Settings;
pub(crate) use store::{Lookup, StoreConfig, StoreMode};
