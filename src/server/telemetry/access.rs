//! Which reader gets which page, and the headers of all answers.
//!
//! A page is for administrators unless the configuration lists it as open, so a new page is closed by default.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::header::HOST;
use axum::http::uri::Authority;
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};

use crate::config::HostSystemFiles;

/// Strict-Transport-Security is missing on purpose: it would apply to all other ports of the host as well.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

const FORBIDDEN_MESSAGE: &str = "This page is for administrators. On the node's host, open it as localhost. Otherwise \
    add your address to http.administrators in the node's configuration, or show an administrator's certificate \
    (guides/security.md).\n";

/// What the connection establishes about an HTTP client. No header of a request raises it.
#[derive(Clone, Copy)]
pub(crate) enum HttpClientPrivilege {
    Stranger,
    /// Its address is listed, but it is on this host, where it may be a browser that runs a foreign site's script.
    Local,
    Administrator,
}

/// Whether a request is for a name that no foreign site can have. A site can make its own name lead to 127.0.0.1, but
/// the browser then still sends that name. Programs that send no name are not browsers.
fn is_for_this_host(request: &Request) -> bool {
    let Some(header) = request.headers().get(HOST) else { return true };
    let Ok(authority) = Authority::try_from(header.as_bytes()) else { return false };
    let name = authority.host();
    name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || name.eq_ignore_ascii_case("localhost")
        || name.eq_ignore_ascii_case(&HostSystemFiles::name())
}

/// Adds the access check and the headers to `pages`. `open` are the paths that everybody may read.
pub(crate) fn with_access_check(pages: Router, open: &[String]) -> Router {
    pages.layer(from_fn_with_state(Arc::<[String]>::from(open), check_access_and_respond))
}

async fn check_access_and_respond(
    State(open): State<Arc<[String]>>,
    ConnectInfo(reader): ConnectInfo<HttpClientPrivilege>,
    request: Request,
    next: Next,
) -> Response {
    let is_administrator = match reader {
        HttpClientPrivilege::Stranger => false,
        HttpClientPrivilege::Local => is_for_this_host(&request),
        HttpClientPrivilege::Administrator => true,
    };
    let is_open = open.iter().any(|path| path == request.uri().path());
    let mut response = if is_administrator || is_open {
        next.run(request).await
    } else {
        (StatusCode::FORBIDDEN, FORBIDDEN_MESSAGE).into_response()
    };
    // The reason may contain chains, addresses and paths.
    if !is_administrator && response.status().is_server_error() {
        response = (response.status(), "unavailable\n").into_response();
    }
    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}
