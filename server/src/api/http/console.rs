//! Serves the files of `server/console`, which are part of the binary.

use axum::response::{Html, IntoResponse};
use http::Uri;
use http::header::CONTENT_TYPE;
use tonic::Status;

use crate::admission::http_error::HttpError;

macro_rules! assets {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("../../../console/assets/", $name))),)*]
    };
}

/// Names and contents.
const ASSETS: &[(&str, &str)] = assets![
    "actions.js",
    "address.js",
    "alarms.js",
    "api.js",
    "change.js",
    "cluster.js",
    "dialog.js",
    "dom.js",
    "format.js",
    "frame.js",
    "groups.js",
    "logo.svg",
    "main.js",
    "overview.js",
    "parts.js",
    "polled.js",
    "redraw.js",
    "rollout.js",
    "service/callers.js",
    "service/charts.js",
    "service/evidence.js",
    "service/history.js",
    "service/instances.js",
    "service/page.js",
    "service/plot.js",
    "service/policy.js",
    "service/samples.js",
    "service/traffic.js",
    "session.js",
    "stream.js",
    "styles/base.css",
    "styles/charts.css",
    "styles/pages.css",
    "styles/parts.css",
];

/// All pages have the same document. Its script reads the path.
pub(super) async fn page() -> Html<&'static str> {
    Html(include_str!("../../../console/index.html"))
}

pub(super) async fn asset(uri: Uri) -> Result<impl IntoResponse, HttpError> {
    let wanted = uri.path().strip_prefix("/assets/");
    let found = ASSETS.iter().find(|(name, _)| Some(*name) == wanted);
    let (name, content) = found.ok_or_else(|| Status::not_found("there is no such file"))?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(([(CONTENT_TYPE, content_type)], *content))
}
