//! The unvalidated settings of a connection to NATS, whose gaps a `nats` CLI context can fill.

use std::collections::BTreeMap;

/// Values by the name of their setting.
#[derive(Default)]
pub(crate) struct NatsSettings(BTreeMap<&'static str, String>);

impl NatsSettings {
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.0.get(name).cloned()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Whether an authentication method other than user and password is set.
    pub(super) fn has_token_or_file(&self) -> bool {
        ["nats-token", "nats-creds", "nats-nkey"].into_iter().any(|name| self.has(name))
    }

    pub(super) fn set(&mut self, name: &'static str, value: impl Into<Option<String>>) {
        match value.into() {
            Some(value) => self.0.insert(name, value),
            None => self.0.remove(name),
        };
    }

    /// Takes the values of `lower` that are unset here.
    pub(super) fn or(self, mut lower: Self) -> Self {
        lower.0.extend(self.0);
        lower
    }
}
