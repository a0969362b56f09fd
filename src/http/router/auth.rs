//! HTTP authentication with a bearer token, or a user and password, and the check of a named token's rights. `/health`
//! and `/ready` are exempt, for probes.

use std::sync::Arc;

use axum::Router;
use axum::extract::{MatchedPath, Request, State};
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::route_rights::RouteRights;
use super::token_set::{NamedToken, TokenSet, constant_time_eq};
use crate::http::protocol::ApiError;
use crate::http::protocol::rights::Principal;
use crate::types::ErrorCode;

const PUBLIC_PATHS: [&str; 2] = ["/health", "/ready"];
const BEARER_CHALLENGE: &str = "Bearer realm=\"nats-ring\"";
const BASIC_CHALLENGE: &str = "Basic realm=\"nats-ring\", charset=\"UTF-8\"";

/// Credentials that grant all rights.
#[derive(Clone)]
pub(crate) enum Login {
    /// `Authorization: Bearer …`
    Token(String),
    /// `Authorization: Basic …`
    User { name: String, password: String },
}

impl Login {
    fn matches(&self, headers: &HeaderMap) -> bool {
        match self {
            Self::Token(token) => {
                credentials(headers, b"bearer").is_some_and(|given| constant_time_eq(given, token.as_bytes()))
            }
            Self::User { name, password } => {
                let decoded = credentials(headers, b"basic").and_then(|given| BASE64.decode(given).ok());
                decoded.is_some_and(|given| constant_time_eq(&given, format!("{name}:{password}").as_bytes()))
            }
        }
    }
}

/// The credentials, of which a request must present one.
#[derive(Clone)]
pub(crate) struct Access {
    login: Option<Login>,
    tokens: Option<Arc<TokenSet>>,
    /// Separate from `tokens`, which a reload of their file replaces.
    own_token: Option<Arc<TokenSet>>,
}

impl Access {
    /// Returns `None` if there is nothing to present.
    pub(crate) fn new(login: Option<Login>, tokens: Option<Arc<TokenSet>>) -> Option<Self> {
        (login.is_some() || tokens.is_some()).then_some(Self { login, tokens, own_token: None })
    }

    /// Also accepts a token that this process has issued.
    pub(crate) fn with_own_token(self, token: NamedToken) -> Self {
        Self { own_token: Some(Arc::new(TokenSet::new(vec![token]))), ..self }
    }

    /// Whether the request has credentials with the rights for `route`. Only for routes whose handler checks none.
    pub(super) fn admits<B>(&self, request: &Request<B>, route: &str) -> bool {
        let has_rights =
            |principal: Principal| RouteRights::of(request.method(), route).check(&principal, request.uri()).is_ok();

        self.has_login(request.headers()) || self.named_principal(request.headers()).is_some_and(has_rights)
    }

    fn has_login(&self, headers: &HeaderMap) -> bool {
        self.login.as_ref().is_some_and(|login| login.matches(headers))
    }

    fn named_principal(&self, headers: &HeaderMap) -> Option<Principal> {
        let secret = credentials(headers, b"bearer")?;

        self.tokens.iter().chain(&self.own_token).find_map(|tokens| tokens.find(secret))
    }

    /// The response to a request without valid credentials.
    fn challenge(&self, headers: &HeaderMap) -> Response {
        let takes_user = matches!(self.login, Some(Login::User { .. }));
        let takes_token = !takes_user || self.tokens.is_some();

        let message = if !headers.contains_key(AUTHORIZATION) {
            "authentication required; send an Authorization header"
        } else if takes_user && (!takes_token || credentials(headers, b"basic").is_some()) {
            "invalid user or password; send both with Basic authentication in the Authorization header"
        } else {
            "invalid token; send 'Authorization: Bearer <token>'"
        };

        let mut response = ApiError::new(ErrorCode::Unauthorized, message).into_response();
        let challenges = [takes_token.then_some(BEARER_CHALLENGE), takes_user.then_some(BASIC_CHALLENGE)];

        for challenge in challenges.into_iter().flatten() {
            response.headers_mut().append(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }

        response
    }
}

/// The credentials in `Authorization`, if they have this scheme.
fn credentials<'h>(headers: &'h HeaderMap, scheme: &[u8]) -> Option<&'h [u8]> {
    let header = headers.get(AUTHORIZATION)?.as_bytes();
    let (given_scheme, rest) = header.split_at(header.iter().position(|byte| *byte == b' ')?);

    given_scheme.eq_ignore_ascii_case(scheme).then(|| rest.trim_ascii())
}

/// Wraps `app` in the checks of credentials and rights.
pub(super) fn require_auth(app: Router, access: Access) -> Router {
    app.layer(from_fn_with_state(Arc::new(access), authenticate))
}

async fn authenticate(State(access): State<Arc<Access>>, mut request: Request, next: Next) -> Response {
    if PUBLIC_PATHS.contains(&request.uri().path()) || access.has_login(request.headers()) {
        return next.run(request).await;
    }

    let Some(principal) = access.named_principal(request.headers()) else {
        return access.challenge(request.headers());
    };

    // A path without a route gets 404.
    if let Some(route) = request.extensions().get::<MatchedPath>()
        && let Err(rejection) = RouteRights::of(request.method(), route.as_str()).check(&principal, request.uri())
    {
        return rejection.into_response();
    }

    request.extensions_mut().insert(principal);
    next.run(request).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_token_or_user_is_admitted() {
        let admits = |login: &Login, header: &str| {
            login.matches(&[(AUTHORIZATION, HeaderValue::from_str(header).unwrap())].into_iter().collect())
        };

        let token = Login::Token("secret".to_owned());
        assert!(admits(&token, "Bearer secret") && admits(&token, "bearer  secret"));

        let user = Login::User { name: "me".to_owned(), password: "a:b".to_owned() };
        let basic = |text: &str| format!("Basic {}", BASE64.encode(text));
        assert!(admits(&user, &basic("me:a:b")));

        for wrong in
            ["", "Bearer", "Bearer secre", "Bearer secrets", "Basic secret", "secret", &basic("me:a"), &basic("me")]
        {
            assert!(!admits(&token, wrong) && !admits(&user, wrong), "{wrong}");
        }

        assert!(!token.matches(&HeaderMap::new()));
    }
}
