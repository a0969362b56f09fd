//! Serves the web UI: the files in `assets`, which are compiled in as they are.
//!
//! They contain no data, so they need no authentication; the page logs in to the HTTP API like any other client. All
//! URLs are relative, so that a proxy can add a path prefix. Start at `assets/main.js`.

use axum::http::{Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};

/// Stored values share the page's origin, so `'self'` alone would admit a stored script. Trusted Types without any
/// policy also disables each way of turning a string into markup or a script URL.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                      require-trusted-types-for 'script'; trusted-types 'none'";

macro_rules! assets {
    ($($name:literal),*) => {
        &[
            ("/ui", include_str!("assets/index.html")),
            $((concat!("/ui/", $name), include_str!(concat!("assets/", $name)))),*
        ]
    };
}

/// Each file's path and content.
const ASSETS: &[(&str, &str)] = assets![
    "api.js",
    "charts.js",
    "colours.js",
    "commands.js",
    "dom.js",
    "editor.js",
    "entries.js",
    "entry-form.js",
    "format.js",
    "health.js",
    "icon.svg",
    "keys.js",
    "login.js",
    "main.js",
    "nodes.js",
    "partitions.js",
    "picture.js",
    "state.js",
    "style.css",
    "timeline.js"
];

/// Returns `None` for a request that belongs to the API.
pub(super) fn respond<B>(request: &Request<B>) -> Option<Response> {
    let accepts_html = || {
        let mut lines = request.headers().get_all(header::ACCEPT).iter();
        lines.any(|line| line.to_str().is_ok_and(|types| types.contains("text/html")))
    };

    match request.uri().path() {
        _ if !matches!(*request.method(), Method::GET | Method::HEAD) => None,
        "/" if accepts_html() => Some(redirect("./ui")),
        "/ui/" => Some(redirect("../ui")),
        path if path.starts_with("/ui") => asset(path),
        _ => None,
    }
}

fn redirect(location: &'static str) -> Response {
    (StatusCode::FOUND, [(header::LOCATION, location), (header::CACHE_CONTROL, "no-store")]).into_response()
}

fn asset(path: &str) -> Option<Response> {
    let (_, content) = ASSETS.iter().find(|(known, _)| *known == path)?;

    // Only the page has no extension.
    let media_type = mime_guess::from_path(path).first_or(mime::TEXT_HTML);
    let charset = if media_type.type_() == mime::TEXT { "; charset=utf-8" } else { "" };
    let content_type = format!("{media_type}{charset}");

    let headers = [
        (header::CONTENT_TYPE, content_type.as_str()),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        // An upgrade changes the files and keeps their names.
        (header::CACHE_CONTROL, "no-cache"),
    ];

    Some((headers, *content).into_response())
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_kind_of_asset_has_its_content_type() {
        for (path, expected) in [
            ("/ui", "text/html; charset=utf-8"),
            ("/ui/main.js", "text/javascript; charset=utf-8"),
            ("/ui/style.css", "text/css; charset=utf-8"),
            ("/ui/icon.svg", "image/svg+xml"),
        ] {
            assert!(
                super::asset(path).is_some_and(|response| response.headers()["content-type"] == expected),
                "{path}"
            );
        }
    }

    #[test]
    fn the_assets_have_at_most_150_kb() {
        assert!(super::ASSETS.iter().map(|(_, content)| content.len()).sum::<usize>() <= 150_000);
    }
}
