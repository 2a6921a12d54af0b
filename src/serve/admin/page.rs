//! Serves the dashboard's static files.
//!
//! The files reveal nothing about the cluster, so they need no API key. The requests that the
//! dashboard makes for data do need one.

use axum::response::Response;
use hyper::Method;
use ringpost_protocol::websocket::handshake::set_headers;

use super::response::{respond, text};

/// Security headers that block cross-origin content, inline scripts and framing.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
         connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

/// The base stylesheet, shared with `ringpost demo`.
pub const BASE_CSS: &str = include_str!("page/base.css");
/// The DOM helper module, shared with `ringpost demo`.
pub const DOM_JS: &str = include_str!("page/dom.js");
/// The favicon, shared with `ringpost demo`.
pub const FAVICON_SVG: &str = include_str!("page/favicon.svg");

/// The embedded files, by URL path. A browser may request them all at once, so their number must
/// stay below `REQUESTS_MAX` in [`super::keyless`].
const FILES: [(&str, &str); 15] = [
    ("/", include_str!("page/index.html")),
    ("/dashboard/base.css", BASE_CSS),
    ("/dashboard/style.css", include_str!("page/style.css")),
    ("/dashboard/favicon.svg", FAVICON_SVG),
    ("/dashboard/api.js", include_str!("page/api.js")),
    ("/dashboard/attention.js", include_str!("page/attention.js")),
    ("/dashboard/chart.js", include_str!("page/chart.js")),
    ("/dashboard/dashboard.js", include_str!("page/dashboard.js")),
    ("/dashboard/dom.js", DOM_JS),
    ("/dashboard/inspect.js", include_str!("page/inspect.js")),
    ("/dashboard/overview.js", include_str!("page/overview.js")),
    ("/dashboard/send.js", include_str!("page/send.js")),
    ("/dashboard/stats.js", include_str!("page/stats.js")),
    ("/dashboard/tail.js", include_str!("page/tail.js")),
    ("/dashboard/widgets.js", include_str!("page/widgets.js")),
];

/// Returns the response for a dashboard path, or `None` for any other path.
pub(super) fn serve(method: &Method, path: &str) -> Option<Response> {
    let (_, content) = FILES.into_iter().find(|(url, _)| *url == path)?;
    let content_type = match path.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    let is_read = matches!(*method, Method::GET | Method::HEAD);
    let mut response = if is_read {
        respond(200, content_type, content)
    } else {
        text(405, "this page is read-only\n")
    };
    set_headers(&mut response, &HEADERS);
    if !is_read {
        set_headers(&mut response, &[("allow", "GET, HEAD")]);
    }
    Some(response)
}

#[cfg(test)]
mod tests {
    use hyper::StatusCode;

    use super::*;

    #[test]
    fn the_page_loads_only_existing_files_and_has_no_inline_code() {
        let (_, html) = FILES[0];
        for tag in html
            .split('<')
            .filter(|tag| tag.starts_with("script") || tag.starts_with("link"))
        {
            let url = tag.split('"').find(|part| part.starts_with('/'));
            let url = url.unwrap_or_else(|| panic!("<{tag} loads no file"));
            assert!(FILES.iter().any(|(path, _)| *path == url), "{url}");
        }
        assert!(!html.contains("style=") && !html.contains("<style") && !html.contains(" on"));
        for (path, script) in FILES.iter().filter(|(path, _)| path.ends_with("js")) {
            assert!(!script.contains("innerHTML"), "{path}");
            let imports = script.split("from \"./").skip(1);
            for name in imports.filter_map(|rest| rest.split('"').next()) {
                let imported = format!("/dashboard/{name}");
                assert!(
                    FILES.iter().any(|(path, _)| *path == imported),
                    "{path}: {name}"
                );
            }
        }
    }

    #[test]
    fn the_page_is_read_only() {
        assert_eq!(
            serve(&Method::GET, "/").map(|response| response.status()),
            Some(StatusCode::OK)
        );
        let rejected = serve(&Method::POST, "/").map(|response| response.status());
        assert_eq!(rejected, Some(StatusCode::METHOD_NOT_ALLOWED));
        assert!(serve(&Method::GET, "/dashboard/nothing.js").is_none());
    }
}
