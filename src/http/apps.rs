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

use super::access::admitting;
use super::guard::RequestGuard;
use super::{Access, ApiError, AppState, app, rest};
use crate::rpc::trace::Span;
use crate::types::ErrorCode;

/// How long a request waits for the node to start.
const START_LIMIT: Duration = Duration::from_secs(20);

type Started = watch::Receiver<Option<App>>;

/// The router, with a fast path for `GET` and `PUT` of an entry, because routing takes longer than reading an entry.
#[derive(Clone)]
pub(crate) struct App {
    routes: Router,
    /// `None` for an application's router, whose middleware must not be bypassed.
    shortcut: Option<(Arc<AppState>, Option<Access>)>,
}

impl App {
    /// A node's routes, behind authentication if `access` is given.
    pub(crate) fn new(state: AppState, access: Option<Access>) -> Self {
        let routes = access.iter().cloned().fold(app(state.clone()), admitting);
        Self { routes, shortcut: Some((Arc::new(state), access)) }
    }

    fn of_routes(routes: Router) -> Self {
        Self { routes, shortcut: None }
    }

    /// Whether these are the node's built-in routes.
    pub(super) fn is_of_node(&self) -> bool {
        self.shortcut.is_some()
    }

    pub(super) async fn answer(&self, request: Request) -> Response {
        let Some(state) = self.shortcut_for(&request) else {
            let Ok::<_, Infallible>(response) = self.routes.clone().call(request).await;
            return response;
        };
        let (guard, state) = (RequestGuard::new(&request, state.limits.request_timeout), State(Arc::clone(state)));
        if request.method() == Method::GET {
            guard.around(pin!(rest::get(state, request))).await
        } else {
            guard.around(pin!(rest::put(state, request))).await
        }
    }

    /// Unauthorised requests go through the router, and so do traced ones, since a span is named after its route.
    fn shortcut_for(&self, request: &Request) -> Option<&Arc<AppState>> {
        let (state, access) = self.shortcut.as_ref()?;
        let is_for_entry =
            matches!(*request.method(), Method::GET | Method::PUT) && request.uri().path().starts_with(rest::KEYS);
        let is_admitted = || access.as_ref().is_none_or(|access| access.admits(request.headers()));
        (is_for_entry && !Span::is_on() && is_admitted()).then_some(state)
    }
}

/// The current `App`, which changes once the node has started.
#[derive(Clone)]
pub(crate) struct Apps {
    starting: Router,
    started: Started,
}

impl Apps {
    /// Serves `app` immediately.
    pub(super) fn there(app: Router) -> Self {
        Self { starting: Router::new(), started: watch::channel(Some(App::of_routes(app))).1 }
    }

    /// Serves the app that is later sent on the returned channel. Until then `/health` and `/ready` respond, and other
    /// requests wait.
    pub(crate) fn coming() -> (watch::Sender<Option<App>>, Self) {
        let (sender, started) = watch::channel(None);
        let starting = Router::new().fallback(while_starting).with_state(started.clone());
        (sender, Self { starting, started })
    }

    pub(super) fn now(&self) -> App {
        self.started.borrow().clone().unwrap_or_else(|| App::of_routes(self.starting.clone()))
    }
}

async fn while_starting(State(mut started): State<Started>, uri: Uri, request: Request) -> Response {
    let not_ready = || {
        let refused =
            ApiError::new(ErrorCode::NotReady, "this node is still starting: waiting for NATS or for its port");
        refused.with("ready", Value::Bool(false)).into_response()
    };
    let has_started = started.borrow().is_some();
    match uri.path() {
        "/health" if !has_started && uri.query().is_none() => {
            return Json(json!({ "status": "ok", "phase": "starting" })).into_response();
        }
        "/ready" if !has_started => return not_ready(),
        _ => {}
    }
    let app = match timeout(START_LIMIT, started.wait_for(Option::is_some)).await {
        Ok(Ok(app)) => app.clone(),
        _ => None,
    };
    match app {
        Some(app) => app.answer(request).await,
        None => not_ready(),
    }
}
