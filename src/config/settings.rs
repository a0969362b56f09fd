//! Unvalidated settings as strings, and the merge of their layers (flags, environment, file) by precedence.

use serde::Deserialize;

/// One layer of unvalidated settings, `None` where unset. Keys in a file match the flag names, such as `kv-replicas`.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// This node's name.
    pub node: Option<String>,
    /// Servers, comma-separated.
    pub nats: Option<String>,
    /// Name of a context saved by the `nats` command-line tool, from which to take connection settings.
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
    /// Name of the ring, which is also the prefix of its NATS subjects.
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

/// Implements the methods that visit every field, from rows of: field name, key in a settings file.
macro_rules! fields {
    ($($field:ident $name:literal),+ $(,)?) => {
        impl Settings {
            pub(super) fn from_lookup<E>(text: impl Fn(&str) -> Result<Option<String>, E>) -> Result<Self, E> {
                Ok(Self { $($field: text($name)?),+ })
            }

            pub(crate) fn get(&self, name: &str) -> Option<&str> {
                match name {
                    $($name => self.$field.as_deref(),)+
                    _ => None,
                }
            }

            /// Merges two layers, taking values from `lower` only where `self` has none.
            #[must_use]
            pub fn or(self, mut lower: Self) -> Self {
                lower.clear_overridden_logins(&self);
                Self { $($field: self.$field.or(lower.$field)),+ }
            }
        }
    };
}

fields! {
    node "node",
    nats "nats",
    context "context",
    nats_user "nats-user",
    nats_password "nats-password",
    nats_token "nats-token",
    nats_creds "nats-creds",
    nats_nkey "nats-nkey",
    nats_ca "nats-ca",
    nats_cert "nats-cert",
    nats_key "nats-key",
    nats_tls_first "nats-tls-first",
    nats_inbox_prefix "nats-inbox-prefix",
    http "http",
    partitions "partitions",
    key_hash "key-hash",
    platform "platform",
    zone "zone",
    weight "weight",
    lease "lease",
    memory "memory",
    replicas "replicas",
    consistency "consistency",
    on_loss "on-loss",
    copy_parallel "copy-parallel",
    copy_rate "copy-rate",
    return_delay "return-delay",
    evicted_delay "evicted-delay",
    keep "data-dir",
    kv_replicas "kv-replicas",
    wait "wait",
    log_format "log-format",
}

impl Settings {
    /// Whether this layer sets a NATS authentication method other than user and password.
    pub(super) fn has_token_or_file(&self) -> bool {
        self.nats_token.is_some() || self.nats_creds.is_some() || self.nats_nkey.is_some()
    }

    /// Clears this layer's NATS credentials if `upper`, the layer that takes precedence, sets another authentication
    /// method. The user and password may still come from different layers.
    fn clear_overridden_logins(&mut self, upper: &Self) {
        if upper.has_token_or_file() {
            self.nats_user = None;
            self.nats_password = None;
        }

        if upper.has_token_or_file() || upper.nats_user.is_some() || upper.nats_password.is_some() {
            self.nats_token = None;
            self.nats_creds = None;
            self.nats_nkey = None;
        }
    }
}
