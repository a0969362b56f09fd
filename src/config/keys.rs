//! Settings that need special handling.

/// Settings that hold a secret. Each has a companion, `NAME-file`, that names a file with the secret.
pub(crate) const SECRETS: [&str; 4] = ["nats-password", "nats-token", "http-token", "http-password"];

/// Keys whose values may use any notation for numbers, such as `512_000_000` or `1e9`. All others are taken as written.
pub(super) const NUMBERS: [&str; 10] = [
    "partitions",
    "weight",
    "memory",
    "replicas",
    "copy-parallel",
    "copy-rate",
    "kv-replicas",
    "near-cache",
    "degraded-above",
    "connections",
];

/// Keys that take a list as well as comma-separated text.
pub(super) const LISTS: [&str; 2] = ["cors-origin", "allowed-host"];

/// Keys that were renamed: the new name and the old one. Files may use either.
pub(crate) const RENAMED: [(&str, &str); 3] =
    [("data-dir", "keep"), ("snapshot-interval", "keep-every"), ("supervise", "watched")];

/// Whether the setting is a secret, or names a file with one of the [`SECRETS`].
pub(crate) fn is_secret_or_its_file(name: &str) -> bool {
    SECRETS.contains(&name.strip_suffix("-file").unwrap_or(name))
}
