//! The console's files, which are compiled into the binary as they are.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Response};

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("console/", $name)))),*] };
}

const FILES: &[(&str, &str)] = &files![
    "app.js",
    "dialogs/copy.js",
    "dialogs/delete.js",
    "dialogs/metadata.js",
    "dialogs/restore.js",
    "dialogs/rewind.js",
    "dialogs/snippets.js",
    "dialogs/upload.js",
    "dialogs/write.js",
    "lib/api.js",
    "lib/changes.js",
    "lib/chart.js",
    "lib/format.js",
    "lib/listing.js",
    "lib/patch.js",
    "lib/rights.js",
    "lib/tasks.js",
    "lib/ui.js",
    "logo.svg",
    "pages/bucket.js",
    "pages/buckets.js",
    "pages/cluster.js",
    "pages/events.js",
    "pages/history.js",
    "pages/keys.js",
    "pages/object.js",
    "pages/objects.js",
    "pages/overview.js",
    "pages/preview.js",
    "pages/quotas.js",
    "pages/recovery.js",
    "pages/replication.js",
    "pages/rewind.js",
    "pages/rules.js",
    "pages/sign-in.js",
    "pages/targets.js",
    "pages/trace.js",
    "pages/traffic.js",
    "pages/website.js",
    "style.css"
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
