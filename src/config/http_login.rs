//! The credentials that a node requires from HTTP clients.

use super::error::ConfigError;
use super::layers::ResolvedSettings;

/// Not `Debug`, because it holds secrets.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum HttpLogin {
    None,
    Token(String),
    UserPassword(String, String),
}

impl HttpLogin {
    /// At most one authentication method may be set, and it must be complete.
    pub(super) fn new(settings: &ResolvedSettings) -> Result<Self, ConfigError> {
        let invalid_redacted = |field, limit| Err(ConfigError::invalid(field, "…", limit));

        // Secrets from files and variables often end with a newline.
        let token = settings.text("http-token")?.map(|token| token.trim().to_owned());

        match (token, settings.text("http-user")?, settings.text("http-password")?) {
            (None, None, None) => Ok(Self::None),
            (Some(token), None, None) if is_printable_ascii(&token) => Ok(Self::Token(token)),
            (None, Some(user), Some(password)) if !user.contains(':') => Ok(Self::UserPassword(user, password)),
            (Some(_), ..) => invalid_redacted(
                "http-token",
                "expected printable ASCII characters; cannot be combined with http-user or http-password",
            ),
            _ => invalid_redacted("http-user", "set both http-user (without a colon) and http-password"),
        }
    }
}

fn is_printable_ascii(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}
