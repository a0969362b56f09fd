//! Protects a node from web pages: the check of `Host` against DNS rebinding, the check of the origin against request
//! forgery, and CORS for the origins that are allowed. Start at `BrowserPolicy::check`.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};

use crate::http::handlers::rest::KEYS_PREFIX;
use crate::http::protocol::{ApiError, HeaderKinds, WATCH_PREFIX};

static SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");
const ANY: &str = "*";
/// How long a browser may reuse the response to a preflight request.
const PREFLIGHT_MAX_AGE_SECONDS: HeaderValue = HeaderValue::from_static("600");

/// Which web pages may use the HTTP API, and under which host names.
///
/// By default, pages of other origins can neither change entries nor read responses, and `Host` must be an IP address,
/// `localhost` or a name below it. Requests without the headers that browsers add pass the check of the origin.
///
/// ```
/// use nats_ring::http::BrowserPolicy;
///
/// # fn example(routes: axum::Router) -> Result<(), nats_ring::BoxError> {
/// let policy = BrowserPolicy::default().allow_origin("https://shop.example")?.allow_host("cache.example")?;
/// let routes = policy.protect(routes);
/// # Ok(()) }
/// ```
#[derive(Clone, Default)]
pub struct BrowserPolicy {
    /// As browsers send them: in lower case, and without a default port.
    origins: Vec<String>,
    /// The accepted names, besides the local ones.
    hosts: Vec<String>,
    reads_change_state: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

/// An origin or host name that a [`BrowserPolicy`] cannot use. The message describes the accepted form.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BrowserPolicyError {
    /// The argument of [`BrowserPolicy::allow_origin`] is invalid.
    #[error("expected an origin without a path, such as https://shop.example or http://localhost:3000, or *")]
    Origin,
    /// The argument of [`BrowserPolicy::allow_host`] is invalid.
    #[error("expected a host name without a scheme or port, such as cache.example, or *")]
    Host,
}

/// The policy's decision about a request.
pub(super) enum BrowserDecision {
    /// Handle it, and pass this `Origin`, if any, to [`BrowserPolicy::add_cors_headers`].
    Handle(Option<HeaderValue>),
    /// Send this rejection, or this response to a preflight request.
    Respond(Box<Response>),
}

impl fmt::Debug for BrowserPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrowserPolicy")
            .field("origins", &self.origins)
            .field("hosts", &self.hosts)
            .finish_non_exhaustive()
    }
}

impl BrowserPolicy {
    /// Lets pages of this origin send any request and read the response. `*` allows every origin, but without the
    /// credentials that a browser has stored.
    ///
    /// # Errors
    /// [`BrowserPolicyError::Origin`] unless `origin` is `scheme://host`, `scheme://host:port` or `*`.
    pub fn allow_origin(mut self, origin: &str) -> Result<Self, BrowserPolicyError> {
        let is_exact = !origin.contains(['*', '@', '#']);
        let url = origin.parse::<Uri>().ok().filter(|url| is_exact && url.path() == "/" && url.query().is_none());
        let parsed = if origin == ANY { Some(ANY.to_owned()) } else { url.as_ref().and_then(origin_of) };

        self.origins.push(parsed.ok_or(BrowserPolicyError::Origin)?);
        Ok(self)
    }

    /// Also accepts this name in `Host`, on any port. `*` accepts every name, which is safe behind a login. IP addresses
    /// are always accepted, because DNS rebinding needs a name.
    ///
    /// # Errors
    /// [`BrowserPolicyError::Host`] unless `name` is a host name, an IP address or `*`.
    pub fn allow_host(mut self, name: &str) -> Result<Self, BrowserPolicyError> {
        let is_name =
            !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
        if !is_name && name != ANY && !is_address(name) {
            return Err(BrowserPolicyError::Host);
        }

        self.hosts.push(name.trim_end_matches('.').to_owned());
        Ok(self)
    }

    /// Treats reads of entries like writes while `condition` holds. Use it if a read can renew a sliding TTL or load
    /// from a database. The condition is evaluated only for reads by pages of origins that are not allowed.
    #[must_use]
    pub fn reads_change_state_if(self, condition: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { reads_change_state: Some(Arc::new(condition)), ..self }
    }

    /// Applies the policy to all routes of `app`. Add authentication first, because preflight requests have no
    /// credentials and must not reach it. The policy replaces the check that [`app`](crate::http::app) makes by itself.
    pub fn protect(self, app: Router) -> Router {
        app.layer(from_fn_with_state(Arc::new(self), enforce))
    }

    pub(super) fn check<B>(&self, request: &Request<B>) -> BrowserDecision {
        let respond = |mut response: Response, origin| {
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
            self.add_cors_headers(origin, response.headers_mut());
            BrowserDecision::Respond(Box::new(response))
        };

        if let Some(rejection) = self.host_rejection(request) {
            return respond(rejection, None);
        }

        let headers = request.headers();
        if !HeaderKinds::of(headers).has(HeaderKinds::OTHER) {
            return BrowserDecision::Handle(None);
        }

        let origin = headers.get(header::ORIGIN);
        if origin.is_some_and(|origin| self.allows(origin.as_bytes())) {
            return match preflight_response(request) {
                Some(response) => respond(response, origin.cloned()),
                None => BrowserDecision::Handle(origin.cloned()),
            };
        }

        if !is_cross_origin(headers) || !self.may_change_state(request) || self.is_embedded_by_allowed_page(request) {
            return BrowserDecision::Handle(None);
        }

        respond(forbidden("requests from this web page's origin are not allowed; see --cors-origin"), None)
    }

    /// `origin` is that of the request, if it is allowed.
    pub(super) fn add_cors_headers(&self, origin: Option<HeaderValue>, headers: &mut HeaderMap) {
        if self.origins.is_empty() {
            return;
        }

        // A single line, because nginx 1.22 honours only the last one, and later versions allow 128 bytes in all.
        let varies_with = headers.get_all(header::VARY).iter().filter_map(|line| line.to_str().ok());
        if let Some(vary) = list(varies_with.chain(["Origin"])) {
            headers.insert(header::VARY, vary);
        }

        let Some(origin) = origin else { return };

        // Browsers ignore the wildcard in responses to requests with credentials.
        let exposed = list(headers.keys().map(HeaderName::as_str));
        headers.extend(exposed.map(|exposed| (header::ACCESS_CONTROL_EXPOSE_HEADERS, exposed)));

        if self.origins.iter().any(|allowed| origin == allowed) {
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }

        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }

    fn allows(&self, origin: &[u8]) -> bool {
        self.origins.iter().any(|allowed| allowed == ANY || allowed.as_bytes() == origin)
    }

    /// Browsers load images and the like without `Origin`, and name the page in `Referer` only.
    fn is_embedded_by_allowed_page<B>(&self, request: &Request<B>) -> bool {
        let page = request.headers().get(header::REFERER).and_then(|url| Uri::try_from(url.as_bytes()).ok());
        !request.headers().contains_key(header::ORIGIN)
            && self.allows(page.as_ref().and_then(origin_of).unwrap_or_default().as_bytes())
    }

    fn may_change_state<B>(&self, request: &Request<B>) -> bool {
        // The routes may be nested under any prefix.
        let path = request.uri().path();
        let is_for_entry = path.contains(KEYS_PREFIX) || path.ends_with("/get");

        // A watch calls the worker.
        !matches!(*request.method(), Method::GET | Method::HEAD)
            || path.starts_with(WATCH_PREFIX)
            || (is_for_entry && self.reads_change_state.as_ref().is_some_and(|condition| condition()))
    }

    fn host_rejection<B>(&self, request: &Request<B>) -> Option<Response> {
        if self.hosts.iter().any(|host| host == ANY) {
            return None;
        }

        let invalid = || ApiError::bad_request("send exactly one valid Host header").into_response();
        let mut lines = request.headers().get_all(header::HOST).iter();
        let line = lines.next();

        if lines.next().is_some() {
            return Some(invalid());
        }

        // HTTP/2 has the host in the URI, and an absolute target overrides the header (RFC 9112, 3.2.2). A request
        // with neither is not from a browser.
        let authority = match request.uri().host() {
            Some(host) => host,
            None => line?.to_str().unwrap_or_default(),
        };

        if self.accepts(name_of(authority)) {
            return None;
        }

        Some(match authority.parse::<Authority>() {
            Ok(_) => forbidden("this node does not accept the name in Host; see --allowed-host"),
            Err(_) => invalid(),
        })
    }

    fn accepts(&self, name: &str) -> bool {
        // Browsers resolve these names to loopback without asking DNS.
        let is_local = name.rsplit('.').next().is_some_and(|domain| domain.eq_ignore_ascii_case("localhost"));

        is_local || is_address(name) || self.hosts.iter().any(|host| host.eq_ignore_ascii_case(name))
    }
}

/// Removes the port and a final dot. Parsing an `Authority` would allocate for every request.
fn name_of(authority: &str) -> &str {
    let with_port = authority.rsplit_once(':').filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()));
    let name = with_port.map_or(authority, |(name, _)| name);

    name.trim_end_matches('.')
}

async fn enforce(State(policy): State<Arc<BrowserPolicy>>, mut request: Request, next: Next) -> Response {
    let origin = match policy.check(&request) {
        BrowserDecision::Handle(origin) => origin,
        BrowserDecision::Respond(response) => return *response,
    };

    request.extensions_mut().insert(PassedPolicy);
    let mut response = next.run(request).await;
    policy.add_cors_headers(origin, response.headers_mut());

    response
}

/// Marks a request that a [`BrowserPolicy`] has accepted.
#[derive(Clone)]
struct PassedPolicy;

/// Without a policy, rejects the writes that a foreign page can send without a preflight request. The routes grant no
/// preflight request, so any other write arrives only if the application's own CORS layer has allowed its origin.
pub(super) async fn reject_forged_post(request: Request, next: Next) -> Response {
    // Browsers use more types than those of forms without a preflight, such as `text/ping`, but never this one.
    let is_json = |content_type: &HeaderValue| {
        let media_type = content_type.as_bytes().split(|byte| *byte == b';').next().unwrap_or_default();
        media_type.trim_ascii().eq_ignore_ascii_case(b"application/json")
    };

    if request.method() == Method::POST
        && request.extensions().get::<PassedPolicy>().is_none()
        && is_cross_origin(request.headers())
        && !request.headers().get(header::CONTENT_TYPE).is_some_and(is_json)
    {
        return forbidden("requests from this web page's origin are not allowed; see BrowserPolicy");
    }

    next.run(request).await
}

/// Browsers send `Sec-Fetch-Site` only to HTTPS and loopback addresses. It is preferred because a proxy may have
/// rewritten `Host`.
fn is_cross_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get(&SEC_FETCH_SITE) {
        return site != "same-origin" && site != "none";
    }

    let Some(origin) = headers.get(header::ORIGIN) else { return false };

    let authority = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
    let both = authority.zip(headers.get(header::HOST));
    !both.is_some_and(|((_, authority), host)| host.as_bytes().eq_ignore_ascii_case(authority.as_bytes()))
}

/// Permits whatever a preflight request asks for. Returns `None` for any other request.
fn preflight_response<B>(request: &Request<B>) -> Option<Response> {
    if request.method() != Method::OPTIONS {
        return None;
    }

    let headers = request.headers();
    let method = headers.get(header::ACCESS_CONTROL_REQUEST_METHOD)?;
    let mut permitted = HeaderMap::new();

    permitted.insert(header::ACCESS_CONTROL_ALLOW_METHODS, method.clone());
    permitted.insert(header::ACCESS_CONTROL_MAX_AGE, PREFLIGHT_MAX_AGE_SECONDS);

    for names in headers.get_all(header::ACCESS_CONTROL_REQUEST_HEADERS) {
        permitted.append(header::ACCESS_CONTROL_ALLOW_HEADERS, names.clone());
    }

    Some((StatusCode::NO_CONTENT, permitted).into_response())
}

/// The origin of a URL, as a browser would send it.
fn origin_of(url: &Uri) -> Option<String> {
    let scheme = url.scheme_str()?;
    let authority = url.authority()?;
    let host = authority.host();

    let port = match (scheme, authority.port_u16()) {
        (_, None) if authority.as_str() != host => return None,
        ("http", Some(80)) | ("https", Some(443)) | (_, None) => String::new(),
        (_, Some(port)) => format!(":{port}"),
    };

    Some(format!("{scheme}://{host}{port}").to_ascii_lowercase())
}

fn is_address(host: &str) -> bool {
    host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

fn list<'a>(items: impl Iterator<Item = &'a str>) -> Option<HeaderValue> {
    HeaderValue::try_from(items.collect::<Vec<_>>().join(", ")).ok()
}

fn forbidden(message: &str) -> Response {
    ApiError::forbidden(message).into_response()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use axum::body::Body;
    use futures::FutureExt;
    use tower::ServiceExt;

    use super::*;

    const HOST: (&str, &str) = ("host", "cache.example:8081");

    fn status(policy: &BrowserPolicy, line: &str, headers: &[(&str, &str)]) -> u16 {
        let (method, uri) = line.split_once(' ').unwrap();
        let request = headers.iter().fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
        let request = request.method(method).uri(uri).body(Body::empty()).unwrap();
        let app = policy.clone().protect(Router::new().fallback(async || "done"));

        app.oneshot(request).now_or_never().unwrap().unwrap().status().as_u16()
    }

    #[test]
    fn only_writes_from_foreign_pages_are_rejected() {
        let policy = BrowserPolicy::default().allow_origin("HTTPS://Shop.example:443/").unwrap();
        let policy = policy.allow_host("cache.example").unwrap();
        for (headers, expected) in [
            (&[HOST][..], 200),
            (&[HOST, ("origin", "http://cache.example:8081")], 200),
            (&[HOST, ("origin", "https://proxy.example"), ("sec-fetch-site", "same-origin")], 200),
            (&[HOST, ("origin", "https://shop.example"), ("sec-fetch-site", "cross-site")], 200),
            (&[HOST, ("origin", "http://shop.example")], 403),
            (&[HOST, ("origin", "http://cache.example:3000")], 403),
            (&[HOST, ("origin", "null"), ("referer", "https://shop.example/")], 403),
            (&[HOST, ("sec-fetch-site", "same-site")], 403),
        ] {
            assert_eq!(status(&policy, "POST /set", headers), expected, "{headers:?}");
            assert_eq!(status(&policy, "GET /v1/keys/k", headers), 200, "{headers:?}");
        }
    }

    #[test]
    fn reads_that_change_state_count_as_writes() {
        let policy =
            BrowserPolicy::default().allow_origin("https://shop.example").unwrap().reads_change_state_if(|| true);
        let image_on = |page| [("sec-fetch-site", "cross-site"), ("referer", page)];
        for line in ["GET /v1/keys/k", "HEAD /cache/v1/keys/k", "GET /get?key=k"] {
            assert_eq!(status(&policy, line, &image_on("https://other.example/")), 403, "{line}");
            assert_eq!(status(&policy, line, &image_on("https://shop.example/cart")), 200, "{line}");
        }

        assert_eq!(status(&policy, "GET /stats", &image_on("https://other.example/")), 200);
    }

    #[test]
    fn only_listed_host_names_and_addresses_are_accepted() {
        let policy = BrowserPolicy::default().allow_host("Cache.example").unwrap();
        for (hosts, expected) in [
            (&["cache.example:8081"][..], 200),
            (&["CACHE.example."], 200),
            (&["127.0.0.1:8081"], 200),
            (&["[::1]:8081"], 200),
            (&["cache.example.other.example"], 403),
            (&["127.0.0.1.other.example"], 403),
            (&["localhost:8081"], 200),
            (&["app.LOCALHOST"], 200),
            (&["localhost.other.example"], 403),
            (&["notlocalhost"], 403),
            (&[], 200),
            (&["a b"], 400),
            (&["cache.example", "cache.example"], 400),
        ] {
            let headers: Vec<_> = hosts.iter().map(|host| ("host", *host)).collect();
            assert_eq!(status(&policy, "GET /stats", &headers), expected, "{hosts:?}");
            assert_eq!(status(&policy.clone().allow_host("*").unwrap(), "GET /stats", &headers), 200, "{hosts:?}");
        }

        assert_eq!(status(&BrowserPolicy::default(), "GET /stats", &[HOST]), 403);
        assert_eq!(status(&BrowserPolicy::default(), "GET http://other.example/stats", &[("host", "localhost")]), 403);
    }

    #[test]
    fn origins_and_names_that_could_never_match_are_rejected() {
        for origin in ["", "null", "shop.example", "http://a/b", "http://a?b", "http://*.a", "http://u@a", "http://a:x"]
        {
            assert_eq!(
                BrowserPolicy::default().allow_origin(origin).err(),
                Some(BrowserPolicyError::Origin),
                "{origin}"
            );
        }

        for name in ["", "a:80", "http://a", "*.a"] {
            assert_eq!(BrowserPolicy::default().allow_host(name).err(), Some(BrowserPolicyError::Host), "{name}");
        }
    }
}
