//! The description of one setting: a row of the table.

pub(crate) const VARIABLE_PREFIX: &str = "NATS_RING_";

/// The section of the help that lists a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SettingGroup {
    Nats,
    Http,
    Ring,
    Memory,
    Persistence,
    Observability,
    Worker,
    State,
    Stream,
}

/// The commands that use a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SettingScope {
    /// Nodes, and the commands that connect to a ring.
    Everywhere,
    AnyNode,
    /// Cache nodes, and sidecars with `--state`.
    ReplicatingNode,
    CacheNode,
    Sidecar,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueKind {
    /// Taken as written, even if a file spells it like a number.
    Text,
    /// A file may use any notation, such as `512_000_000` or `1e9`.
    Number,
    /// The flag alone means `true`.
    Boolean,
    /// Comma-separated text, a list in a file, or a repeated flag.
    List,
}

#[derive(Debug)]
pub(crate) struct Setting {
    /// The flag without its dashes, and the key in a file.
    pub(crate) name: &'static str,
    /// If the value is a secret, the name under which a file with that secret can be given.
    pub(crate) secret_file: Option<&'static str>,
    pub(crate) group: SettingGroup,
    pub(crate) scope: SettingScope,
    pub(crate) kind: ValueKind,
    pub(crate) value_name: &'static str,
    pub(crate) help: &'static str,
    pub(crate) default: Option<&'static str>,
    /// The help's text for a default that is not simply a value.
    pub(crate) described_default: Option<&'static str>,
}

impl Setting {
    pub(super) const fn new(name: &'static str, group: SettingGroup, scope: SettingScope) -> Self {
        Self {
            name,
            secret_file: None,
            group,
            scope,
            kind: ValueKind::Text,
            value_name: "",
            help: "",
            default: None,
            described_default: None,
        }
    }

    pub(super) const fn help(self, value_name: &'static str, help: &'static str) -> Self {
        Self { value_name, help, ..self }
    }

    pub(super) const fn kind(self, kind: ValueKind) -> Self {
        Self { kind, ..self }
    }

    pub(super) const fn secret(self, secret_file: &'static str) -> Self {
        Self { secret_file: Some(secret_file), ..self }
    }

    pub(super) const fn default(self, value: &'static str) -> Self {
        Self { default: Some(value), ..self }
    }

    pub(super) const fn described_default(self, text: &'static str) -> Self {
        Self { described_default: Some(text), ..self }
    }

    /// All names under which the setting can be given, its own first.
    pub(crate) fn names(&self) -> impl Iterator<Item = &'static str> + use<> {
        [Some(self.name), self.secret_file].into_iter().flatten()
    }

    pub(crate) fn is_secret(&self) -> bool {
        self.secret_file.is_some()
    }

    /// Whether ignoring an empty value could turn authentication off.
    pub(crate) fn holds_credentials(&self) -> bool {
        self.is_secret() || self.name == "http-tokens"
    }
}

/// The environment variable for one of a setting's names.
pub(crate) fn variable_name(name: &str) -> String {
    format!("{VARIABLE_PREFIX}{}", name.to_ascii_uppercase().replace('-', "_"))
}
