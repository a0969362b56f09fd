//! Selects the HTTP handler: liveness and readiness probes while the node starts, then the full API.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{Method, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;
use tower::Service;

use super::auth::{Access, require_auth};
use super::guard::RequestGuard;
use super::routes::app;
use crate::http::handlers::{AppState, rest};
use crate::http::protocol::ApiError;
use crate::rpc::trace::Span;
use crate::types::ErrorCode;

/// How long a request waits for the node to start.
const START_TIMEOUT: Duration = Duration::from_secs(20);

type AppReceiver = watch::Receiver<Option<App>>;

/// An axum router, with a fast path that bypasses it for `GET` and `PUT` of an entry, because axum's routing takes
/// longer than reading the entry.
#[derive(Clone)]
pub(crate) struct App {
    routes: Router,
    /// `None` for an application's router, whose middleware must not be bypassed.
    fast_path: Option<FastPath>,
}

/// What is needed to authenticate a request and call its handler without the router.
#[derive(Clone)]
struct FastPath {
    state: Arc<AppState>,
    access: Option<Access>,
}

impl App {
    /// A node's routes, behind authentication if `access` is given.
    pub(crate) fn new(state: AppState, access: Option<Access>) -> Self {
        let routes = access.iter().cloned().fold(app(state.clone()), require_auth);
        Self { routes, fast_path: Some(FastPath { state: Arc::new(state), access }) }
    }

    fn from_router(routes: Router) -> Self {
        Self { routes, fast_path: None }
    }

    /// Whether these are the node's built-in routes.
    pub(in crate::http) fn is_builtin(&self) -> bool {
        self.fast_path.is_some()
    }

    pub(in crate::http) async fn handle(&self, request: Request) -> Response {
        let Some(state) = self.fast_path_for(&request) else {
            let Ok::<_, Infallible>(response) = self.routes.clone().call(request).await;
            return response;
        };
        let (guard, state) = (RequestGuard::new(&request, state.limits.request_timeout), State(Arc::clone(state)));
        if request.method() == Method::GET {
            guard.run(pin!(rest::get(state, request))).await
        } else {
            guard.run(pin!(rest::put(state, request))).await
        }
    }

    /// Returns the handlers' state if the request may take the fast path. Unauthorised requests go through the router,
    /// and so do traced ones, since a span is named after its route.
    fn fast_path_for(&self, request: &Request) -> Option<&Arc<AppState>> {
        let FastPath { state, access } = self.fast_path.as_ref()?;
        let is_for_entry = matches!(*request.method(), Method::GET | Method::PUT)
            && request.uri().path().starts_with(rest::KEYS_PREFIX);
        let is_authorised = || access.as_ref().is_none_or(|access| access.is_authorised(request.headers()));
        (is_for_entry && !Span::is_recording() && is_authorised()).then_some(state)
    }
}

/// The current `App`, which changes once the node has started.
#[derive(Clone)]
pub(crate) struct AppSlot {
    startup_routes: Router,
    /// Holds `None` until the node has started.
    started: AppReceiver,
}

impl AppSlot {
    /// Serves `app` immediately.
    pub(in crate::http) fn ready(app: Router) -> Self {
        let (_, started) = watch::channel(Some(App::from_router(app)));
        Self { startup_routes: Router::new(), started }
    }

    /// Serves the app that is later sent on the returned channel. Until then `/health` and `/ready` respond, and other
    /// requests wait.
    pub(crate) fn pending() -> (watch::Sender<Option<App>>, Self) {
        let (sender, started) = watch::channel(None);
        let startup_routes = Router::new().fallback(while_starting).with_state(started.clone());
        (sender, Self { startup_routes, started })
    }

    pub(in crate::http) fn current(&self) -> App {
        self.started.borrow().clone().unwrap_or_else(|| App::from_router(self.startup_routes.clone()))
    }
}

/// Handles a connection that was accepted before the node had started. Probes get an immediate response. Other requests
/// wait up to `START_TIMEOUT` for the full API.
async fn while_starting(State(mut started): State<AppReceiver>, uri: Uri, request: Request) -> Response {
    let not_ready = || {
        let error = ApiError::new(ErrorCode::NotReady, "this node is still starting: waiting for NATS or for its port");
        error.with("ready", Value::Bool(false)).into_response()
    };
    let has_started = started.borrow().is_some();
    match uri.path() {
        "/health" if !has_started && uri.query().is_none() => {
            return Json(json!({ "status": "ok", "phase": "starting" })).into_response();
        }
        "/ready" if !has_started => return not_ready(),
        _ => {}
    }
    let app = match timeout(START_TIMEOUT, started.wait_for(Option::is_some)).await {
        Ok(Ok(app)) => app.clone(),
        _ => None,
    };
    match app {
        Some(app) => app.handle(request).await,
        None => not_ready(),
    }
}
