//! The named tokens that a node accepts. They can be replaced while it serves.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::RwLock;
use tokio_util::sync::CancellationToken;

use crate::http::protocol::rights::{GrantedRights, Principal, Rights};

/// A bearer token with its rights. It has no `Debug`, so that the secret cannot be logged.
pub(crate) struct NamedToken {
    pub(crate) secret: String,
    pub(crate) rights: Rights,
}

struct ActiveToken {
    secret: String,
    granted: Arc<GrantedRights>,
}

impl From<NamedToken> for ActiveToken {
    fn from(NamedToken { secret, rights }: NamedToken) -> Self {
        Self { secret, granted: Arc::new(GrantedRights { rights, revoked: CancellationToken::new() }) }
    }
}

/// See the [module](self).
pub(crate) struct TokenSet(RwLock<Vec<ActiveToken>>);

impl TokenSet {
    pub(crate) fn new(tokens: Vec<NamedToken>) -> Self {
        Self(RwLock::new(tokens.into_iter().map(ActiveToken::from).collect()))
    }

    /// Replaces all tokens in one step, and revokes those that were removed or changed. Returns whether anything
    /// changed.
    pub(crate) fn replace(&self, tokens: Vec<NamedToken>) -> bool {
        let mut active = self.0.write();
        let by_secret = |token: ActiveToken| (token.secret.clone(), token);
        let mut previous: HashMap<_, _> = std::mem::take(&mut *active).into_iter().map(by_secret).collect();
        let mut has_added = false;

        for token in tokens {
            let is_unchanged = previous.get(&token.secret).is_some_and(|old| old.granted.rights == token.rights);
            let unchanged = if is_unchanged { previous.remove(&token.secret) } else { None };

            has_added |= unchanged.is_none();
            active.push(unchanged.unwrap_or_else(|| token.into()));
        }

        for token in previous.values() {
            token.granted.revoked.cancel();
        }

        has_added || !previous.is_empty()
    }

    /// Compares with every token, so that the time does not depend on which one matches.
    pub(super) fn find(&self, secret: &[u8]) -> Option<Principal> {
        let active = self.0.read();
        let mut found = None;

        for token in active.iter() {
            if constant_time_eq(secret, token.secret.as_bytes()) {
                found = Some(token);
            }
        }

        found.map(|token| Principal(Some(Arc::clone(&token.granted))))
    }
}

/// Compares in a time that does not depend on where the first difference is.
pub(super) fn constant_time_eq(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && left.iter().zip(right).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}
