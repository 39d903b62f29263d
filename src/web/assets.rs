//! The console's files, which are compiled into the binary as they are.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("console/", $name)))),*] };
}

const FILES: &[(&str, &str)] = &files![
    "api.js",
    "app.js",
    "bucket.js",
    "buckets.js",
    "chart.js",
    "cluster.js",
    "copy.js",
    "delete.js",
    "events.js",
    "format.js",
    "keys.js",
    "listing.js",
    "logo.svg",
    "metadata.js",
    "object.js",
    "objects.js",
    "overview.js",
    "patch.js",
    "preview.js",
    "replication.js",
    "rights.js",
    "rules.js",
    "sign-in.js",
    "snippets.js",
    "style.css",
    "targets.js",
    "tasks.js",
    "trace.js",
    "ui.js",
    "upload.js",
    "website.js",
    "write.js"
];

pub(super) async fn page() -> Html<&'static str> {
    Html(include_str!("console/index.html"))
}

pub(super) async fn file(Path(name): Path<String>) -> Response {
    let content_type = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        _ => "image/svg+xml",
    };
    match FILES.iter().find(|(file_name, _)| *file_name == name) {
        Some((_, text)) => ([(header::CONTENT_TYPE, content_type)], *text).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}
