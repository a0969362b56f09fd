//! HTTP authentication with a bearer token, or a user and password. `/health` and `/ready` are exempt, for probes.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use crate::http::protocol::ApiError;
use crate::types::ErrorCode;

const PUBLIC_PATHS: [&str; 2] = ["/health", "/ready"];

/// The credentials that a request must present.
#[derive(Clone)]
pub(crate) enum Access {
    /// `Authorization: Bearer …`
    Token(String),
    /// `Authorization: Basic …`
    User { name: String, password: String },
}

impl Access {
    pub(super) fn is_authorised(&self, headers: &HeaderMap) -> bool {
        let header = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes).unwrap_or_default();
        let (scheme, credentials) =
            header.split_at(header.iter().position(|byte| *byte == b' ').unwrap_or(header.len()));
        match self {
            Self::Token(token) => {
                scheme.eq_ignore_ascii_case(b"bearer") && constant_time_eq(credentials.trim_ascii(), token.as_bytes())
            }
            Self::User { name, password } => {
                let decoded = BASE64.decode(credentials.trim_ascii()).unwrap_or_default();
                scheme.eq_ignore_ascii_case(b"basic")
                    && constant_time_eq(&decoded, format!("{name}:{password}").as_bytes())
            }
        }
    }

    /// The `WWW-Authenticate` challenge.
    fn challenge(&self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Self::Token(_) => "Bearer realm=\"nats-ring\"",
            Self::User { .. } => "Basic realm=\"nats-ring\", charset=\"UTF-8\"",
        })
    }
}

/// Compares in a time that does not depend on where the first difference is.
fn constant_time_eq(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && left.iter().zip(right).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}

/// Wraps `app` in the authentication check.
pub(super) fn require_auth(app: Router, access: Access) -> Router {
    app.layer(from_fn_with_state(Arc::new(access), authenticate))
}

async fn authenticate(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    if PUBLIC_PATHS.contains(&request.uri().path()) || access.is_authorised(request.headers()) {
        return next.run(request).await;
    }

    let message = match (request.headers().contains_key(AUTHORIZATION), &*access) {
        (false, _) => "authentication required; send an Authorization header",
        (true, Access::Token(_)) => "invalid token; send 'Authorization: Bearer <token>'",
        (true, Access::User { .. }) => {
            "invalid user or password; send both with Basic authentication in the Authorization header"
        }
    };

    let mut response = ApiError::new(ErrorCode::Unauthorized, message).into_response();
    response.headers_mut().insert(WWW_AUTHENTICATE, access.challenge());
    response
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_token_or_user_is_admitted() {
        let admits = |access: &Access, header: &str| {
            access.is_authorised(&[(AUTHORIZATION, HeaderValue::from_str(header).unwrap())].into_iter().collect())
        };

        let token = Access::Token("secret".to_owned());
        assert!(admits(&token, "Bearer secret") && admits(&token, "bearer  secret"));

        let user = Access::User { name: "me".to_owned(), password: "a:b".to_owned() };
        let basic = |text: &str| format!("Basic {}", BASE64.encode(text));
        assert!(admits(&user, &basic("me:a:b")));

        for wrong in
            ["", "Bearer", "Bearer secre", "Bearer secrets", "Basic secret", "secret", &basic("me:a"), &basic("me")]
        {
            assert!(!admits(&token, wrong) && !admits(&user, wrong), "{wrong}");
        }

        assert!(!token.is_authorised(&HeaderMap::new()));
    }
}
