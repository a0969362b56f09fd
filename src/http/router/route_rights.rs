//! The table of the rights that each route needs. A route without a row is open only to admin tokens for all keys.

use axum::http::{Method, Uri};

use self::Keys::{All, CheckedByHandler, Entry, InQuery, Nothing};
use crate::http::handlers::rest;
use crate::http::protocol::ApiError;
use crate::http::protocol::parameters::KeyParam;
use crate::http::protocol::rights::TokenRole::{Admin, Metrics, Read, Write};
use crate::http::protocol::rights::{Principal, TokenRole};

/// The keys that a request uses or reveals.
#[derive(Clone, Copy)]
enum Keys {
    Nothing,
    /// The one that the URL of an entry names.
    Entry,
    /// The one in `?key=`.
    InQuery,
    /// The response can quote any key.
    All,
    /// The handler checks the keys that it has parsed, or leaves the others out of its response. It also requires a
    /// higher role for the commands that need one.
    CheckedByHandler,
}

/// The least rights that a request to a route needs.
#[derive(Clone, Copy)]
pub(super) struct RouteRights {
    role: TokenRole,
    keys: Keys,
}

impl RouteRights {
    /// `route` is the pattern in the route table.
    pub(super) fn of(method: &Method, route: &str) -> Self {
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };

        let (role, keys) = match (method, route) {
            ("GET", "/v1/keys/" | "/v1/keys/{*key}") => (Read, Entry),
            ("PUT" | "PATCH" | "DELETE", "/v1/keys/" | "/v1/keys/{*key}") => (Write, Entry),
            ("POST", "/v1/keys/" | "/v1/keys/{*key}" | "/v1/batch") => (Read, CheckedByHandler),
            ("GET", "/get" | "/owner") => (Read, InQuery),
            ("POST", "/set") => (Write, CheckedByHandler),
            ("DELETE", "/delete") => (Write, InQuery),
            ("GET", "/v1/keys" | "/v1/count" | "/v1/watch" | "/hot" | "/v1/overview") => (Read, CheckedByHandler),
            ("DELETE", "/v1/keys") => (Write, CheckedByHandler),
            ("POST", "/v1/call/{operation}") | ("GET", "/v1/watch/{operation}") => (Read, CheckedByHandler),
            ("GET", "/v1/state" | "/v1/state/" | "/v1/state/{*key}") => (Admin, CheckedByHandler),
            ("PUT" | "DELETE", "/v1/state/" | "/v1/state/{*key}") => (Admin, CheckedByHandler),
            ("GET", "/stats" | "/alerts" | "/journal") => (Read, All),
            ("GET", "/metrics") => (Metrics, Nothing),
            ("GET", "/ring" | "/v1/history" | "/v1/grant" | "/openapi.json") => (Read, Nothing),
            _ => (Admin, All),
        };

        Self { role, keys }
    }

    /// Keys are parsed by the functions that the handlers use, so the key that is checked is the one that is executed.
    pub(super) fn check(self, principal: &Principal, uri: &Uri) -> Result<(), ApiError> {
        principal.require_role(self.role)?;

        match self.keys {
            _ if principal.has_all_keys() => Ok(()),
            Nothing | CheckedByHandler => Ok(()),
            Entry => principal.require_key(rest::key_of(uri)?.as_bytes()),
            InQuery => principal.require_key(KeyParam::parse(uri)?.0.as_bytes()),
            All => principal.require_all_keys(),
        }
    }
}
