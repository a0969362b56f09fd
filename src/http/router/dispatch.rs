//! The `App` that the listener serves. It is held in an `AppSlot`, so that it can change once the node has started.

use std::convert::Infallible;
#[cfg(feature = "cli")]
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use tokio::sync::watch;
use tower::Service;

#[cfg(feature = "cli")]
use super::auth::{Access, require_auth};
#[cfg(feature = "cli")]
use super::browser::{BrowserDecision, BrowserPolicy};
#[cfg(feature = "cli")]
use super::fast_path::FastPath;
#[cfg(feature = "cli")]
use super::routes::unprotected_app;
#[cfg(feature = "cli")]
use crate::http::handlers::AppState;
use crate::http::protocol::RequestBody;
#[cfg(feature = "cli")]
use crate::types::AdmissionBudget;

pub(super) type AppReceiver = watch::Receiver<Option<App>>;

/// An axum router, with a fast path that bypasses it for `GET` and `PUT` of an entry, because axum's routing takes
/// longer than reading the entry.
#[derive(Clone)]
pub(crate) struct App {
    routes: Router,
    /// `None` for a sidecar, and for an application's router, whose middleware must not be bypassed.
    #[cfg(feature = "cli")]
    fast_path: Option<FastPath>,
    /// Applies before the fast path and the routes. `None` for an application's router.
    #[cfg(feature = "cli")]
    browser_policy: Option<Arc<BrowserPolicy>>,
    #[cfg(feature = "cli")]
    serves_ui: bool,
}

impl App {
    fn from_router(routes: Router) -> Self {
        Self {
            routes,
            #[cfg(feature = "cli")]
            fast_path: None,
            #[cfg(feature = "cli")]
            browser_policy: None,
            #[cfg(feature = "cli")]
            serves_ui: false,
        }
    }

    /// Whether these are the node's built-in routes.
    pub(in crate::http) fn is_builtin(&self) -> bool {
        #[cfg(feature = "cli")]
        return self.browser_policy.is_some();
        #[cfg(not(feature = "cli"))]
        false
    }

    pub(in crate::http) async fn handle(&self, request: Request<impl RequestBody>) -> Response {
        #[cfg(feature = "cli")]
        if let Some(policy) = &self.browser_policy {
            let origin = match policy.check(&request) {
                BrowserDecision::Handle(origin) => origin,
                BrowserDecision::Respond(response) => return *response,
            };

            let mut response = match &self.fast_path {
                Some(fast_path) if fast_path.accepts(&request) => fast_path.handle(request).await,
                _ => self.route(request).await,
            };

            policy.add_cors_headers(origin, response.headers_mut());
            return response;
        }

        self.route(request).await
    }

    async fn route(&self, request: Request<impl RequestBody>) -> Response {
        #[cfg(feature = "cli")]
        if self.serves_ui
            && let Some(response) = crate::http::ui::respond(&request)
        {
            return response;
        }

        let Ok::<_, Infallible>(response) = self.routes.clone().call(request).await;
        response
    }
}

#[cfg(feature = "cli")]
impl App {
    /// A node's routes, behind authentication if `access` is given. They use the process's admission budget.
    pub(crate) fn new(state: AppState, access: Option<Access>, browser_policy: BrowserPolicy) -> Self {
        let state = state.with_budget(AdmissionBudget::process());
        let app = Self::without_fast_path(unprotected_app(state.clone()), access.clone(), browser_policy);

        Self { fast_path: Some(FastPath::new(state, access)), ..app }
    }

    /// Like `new`, for the routes of another service than the cache.
    pub(crate) fn without_fast_path(routes: Router, access: Option<Access>, browser_policy: BrowserPolicy) -> Self {
        let routes = access.into_iter().fold(routes, require_auth);
        Self { routes, fast_path: None, browser_policy: Some(Arc::new(browser_policy)), serves_ui: false }
    }

    pub(crate) fn with_ui(self, serves_ui: bool) -> Self {
        Self { serves_ui, ..self }
    }
}

/// The current `App`, which changes once the node has started.
#[derive(Clone)]
pub(crate) struct AppSlot {
    pub(super) startup_routes: Router,
    /// Holds `None` until the node has started.
    pub(super) started: AppReceiver,
}

impl AppSlot {
    /// Serves `app` immediately.
    pub(in crate::http) fn ready(app: Router) -> Self {
        let (_, started) = watch::channel(Some(App::from_router(app)));
        Self { startup_routes: Router::new(), started }
    }

    pub(in crate::http) fn current(&self) -> App {
        self.started.borrow().clone().unwrap_or_else(|| App::from_router(self.startup_routes.clone()))
    }
}
