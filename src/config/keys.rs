//! Keys of the settings file that need special handling.

/// Settings whose values are always strings, even if they look like numbers or booleans.
pub(super) const STRING_SETTINGS: [&str; 10] = [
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
