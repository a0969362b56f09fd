//! The rights of a named token, and the checks of a request against them. Start at `Principal`.

use std::convert::Infallible;
use std::sync::Arc;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use super::error::ApiError;

/// How much of a key or prefix a rejection quotes.
const QUOTED_KEY_MAX_CHARS: usize = 100;

/// The rights of a token over its keys. Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum TokenRole {
    #[cfg_attr(not(feature = "cli"), expect(dead_code, reason = "only the program reads a file of tokens"))]
    Metrics,
    Read,
    Write,
    Admin,
}

impl TokenRole {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Metrics => "metrics",
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        }
    }

    /// The role that a command or call needs.
    pub(crate) fn for_operation(is_read_only: bool) -> Self {
        if is_read_only { Self::Read } else { Self::Write }
    }
}

/// A token without its secret.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Rights {
    pub(crate) name: String,
    pub(crate) role: TokenRole,
    /// `None` grants all keys.
    pub(crate) prefixes: Option<Vec<String>>,
}

/// The rights of a token that has been loaded.
pub(in crate::http) struct GrantedRights {
    pub(in crate::http) rights: Rights,
    /// Cancelled when the token is removed or changed.
    pub(in crate::http) revoked: CancellationToken,
}

/// The sender of a request that has passed authentication. Without a named token, it has all rights.
#[derive(Clone, Default)]
pub(crate) struct Principal(pub(in crate::http) Option<Arc<GrantedRights>>);

impl Principal {
    /// `None` without a named token.
    pub(crate) fn rights(&self) -> Option<&Rights> {
        self.0.as_deref().map(|granted| &granted.rights)
    }

    pub(crate) fn has_all_keys(&self) -> bool {
        self.rights().is_none_or(|rights| rights.prefixes.is_none())
    }

    pub(crate) fn has_role(&self, role: TokenRole) -> bool {
        self.rights().is_none_or(|rights| rights.role >= role)
    }

    /// For a prefix in place of the key, this tells whether the principal has every key with that prefix.
    pub(crate) fn has_key(&self, key: &[u8]) -> bool {
        let prefixes = self.rights().and_then(|rights| rights.prefixes.as_ref());

        prefixes.is_none_or(|prefixes| prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes())))
    }

    pub(crate) fn require_role(&self, role: TokenRole) -> Result<(), ApiError> {
        match self.rights() {
            Some(rights) if rights.role < role => Err(ApiError::forbidden(&format!(
                "token '{}' has the role {}, but this request needs the role {}",
                rights.name,
                rights.role.name(),
                role.name()
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn require_key(&self, key: &[u8]) -> Result<(), ApiError> {
        if self.has_key(key) {
            return Ok(());
        }

        Err(self.outside_prefixes(&format!("the key {}", quoted(key))))
    }

    /// Requires every key with this prefix. An empty prefix stands for all keys.
    pub(crate) fn require_prefix(&self, prefix: &str) -> Result<(), ApiError> {
        match prefix {
            "" => self.require_all_keys(),
            _ if self.has_key(prefix.as_bytes()) => Ok(()),
            _ => Err(self.outside_prefixes(&format!("the prefix {}", quoted(prefix.as_bytes())))),
        }
    }

    pub(crate) fn require_all_keys(&self) -> Result<(), ApiError> {
        if self.has_all_keys() { Ok(()) } else { Err(self.outside_prefixes("all keys")) }
    }

    /// Completes when the principal's token is removed or changed.
    pub(crate) async fn revoked(self) {
        match self.0 {
            Some(granted) => granted.revoked.cancelled().await,
            None => std::future::pending().await,
        }
    }

    #[cold]
    fn outside_prefixes(&self, needed: &str) -> ApiError {
        let name = self.rights().map(|rights| rights.name.as_str()).unwrap_or_default();
        let prefixes = self.rights().and_then(|rights| rights.prefixes.as_deref()).unwrap_or_default();
        let prefixes = Vec::from_iter(prefixes.iter().map(|prefix| quoted(prefix.as_bytes()))).join(" or ");

        ApiError::forbidden(&format!(
            "token '{name}' is limited to keys that start with {prefixes}, but this request needs {needed}"
        ))
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Principal {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get().cloned().unwrap_or_default())
    }
}

fn quoted(key: &[u8]) -> String {
    let excerpt: String = String::from_utf8_lossy(key).chars().take(QUOTED_KEY_MAX_CHARS).collect();

    format!("'{}'", excerpt.escape_debug())
}
