//! Serves `GET` and `PUT` of an entry without the route table.

use std::pin::pin;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;

use super::auth::Access;
use super::guard::RequestGuard;
use crate::http::handlers::{AppState, rest};
use crate::http::protocol::RequestBody;
use crate::rpc::trace::Span;

/// The state needed to authenticate a request and call its handler without the router.
#[derive(Clone)]
pub(super) struct FastPath {
    state: Arc<AppState>,
    access: Option<Access>,
}

impl FastPath {
    pub(super) fn new(state: AppState, access: Option<Access>) -> Self {
        Self { state: Arc::new(state), access }
    }

    /// Whether the request may take the fast path. Unauthorised requests go through the router,
    /// and so do traced ones, since a span is named after its route.
    pub(super) fn accepts<B>(&self, request: &Request<B>) -> bool {
        let is_for_entry = matches!(*request.method(), Method::GET | Method::PUT)
            && request.uri().path().starts_with(rest::KEYS_PREFIX);
        let is_authorised = || self.access.as_ref().is_none_or(|access| access.admits(request, rest::KEYS_PREFIX));
        is_for_entry && !Span::is_recording() && is_authorised()
    }

    /// Handles a request that `accepts` has admitted.
    pub(super) async fn handle(&self, request: Request<impl RequestBody>) -> Response {
        let guard = RequestGuard::new(&request, self.state.limits.request_timeout);
        let state = &*self.state;
        let (mut head, body) = request.into_parts();

        if head.method == Method::GET {
            guard.run(pin!(rest::get_entry(state, &mut head)), state.budget()).await
        } else {
            guard.run(pin!(rest::put_entry(state, &mut head, body)), state.budget()).await
        }
    }
}
