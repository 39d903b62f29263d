//! Downloads and previews. A browser cannot send a header when it follows a link or loads an image, so the console
//! first asks for a *ticket*, a short-lived token for one download, and then passes that in a URL.
//!
//! A preview is the only response in which a browser renders an object. Its content type comes from a fixed list, and
//! never from the object. None of those types can run a script in the console's origin: images and media contain no
//! scripts, an SVG image is sandboxed, and browsers show a PDF in a viewer with its own origin.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use serde::Deserialize;

use super::archive::{self, ArchiveRequest};
use super::objects::{Link, ObjectName, parameters, send};
use crate::web::App;
use crate::web::api::json;
use crate::web::error::{ApiError, ApiResult};
use crate::web::session::auth::{bearer, read_json};

pub(crate) const DOWNLOAD: &str = "/api/console/download";
pub(crate) const PREVIEW: &str = "/api/console/preview";
pub(crate) const ARCHIVE: &str = "/api/console/archive";

const PDF: &str = "application/pdf";
/// The types that a preview can have.
const PREVIEW_TYPES: [&str; 18] = [
    PDF,
    "audio/aac",
    "audio/flac",
    "audio/mp4",
    "audio/mpeg",
    "audio/ogg",
    "audio/wav",
    "image/avif",
    "image/bmp",
    "image/gif",
    "image/jpeg",
    "image/png",
    "image/svg+xml",
    "image/webp",
    "video/mp4",
    "video/ogg",
    "video/quicktime",
    "video/webm",
];
/// The security policy of a preview, which matters if its URL is opened as a page.
const PREVIEW_POLICY: &str =
    "sandbox; default-src 'none'; img-src data:; style-src 'unsafe-inline'; frame-ancestors 'none'";
/// The security policy of a PDF. It has no sandbox, because not every browser shows a PDF in one.
const PDF_POLICY: &str = "default-src 'none'; frame-ancestors 'self'";

/// What a ticket is for.
#[derive(Clone)]
pub(crate) enum Target {
    /// The download of the object with this path and query.
    Object(String),
    /// A preview of the object with this path and query, to be rendered as `content_type`.
    Preview {
        object: String,
        content_type: &'static str,
    },
    Archive(Arc<ArchiveRequest>),
}

impl Target {
    /// How long a ticket is valid.
    pub(crate) fn lifetime(&self) -> Duration {
        match self {
            Target::Object(_) | Target::Archive(_) => Duration::from_secs(30),
            Target::Preview { .. } => Duration::from_secs(4 * 3600),
        }
    }
}

/// The request for a preview.
#[derive(Deserialize, schemars::JsonSchema)]
pub(crate) struct PreviewRequest {
    #[serde(flatten)]
    object: ObjectName,
    /// The type as which the object is shown: a common type of image, audio or video, or `application/pdf`.
    content_type: String,
}

pub(crate) async fn prepare_download(
    State(app): State<Arc<App>>,
    request: Request,
) -> ApiResult<Response> {
    issue_ticket(&app, request, |object: ObjectName| {
        Ok(Target::Object(object.target()?))
    })
    .await
}

pub(crate) async fn prepare_preview(
    State(app): State<Arc<App>>,
    request: Request,
) -> ApiResult<Response> {
    issue_ticket(&app, request, |preview: PreviewRequest| {
        let content_type = PREVIEW_TYPES
            .into_iter()
            .find(|known| *known == preview.content_type);
        Ok(Target::Preview {
            object: preview.object.target()?,
            content_type: content_type
                .ok_or_else(|| ApiError::invalid("its content_type has no preview"))?,
        })
    })
    .await
}

pub(crate) async fn prepare_archive(
    State(app): State<Arc<App>>,
    request: Request,
) -> ApiResult<Response> {
    issue_ticket(&app, request, |archive: ArchiveRequest| {
        archive.validate()?;
        Ok(Target::Archive(Arc::new(archive)))
    })
    .await
}

/// Responds with the link to the target that a request's JSON describes.
async fn issue_ticket<T: serde::de::DeserializeOwned>(
    app: &App,
    request: Request,
    target_of: impl FnOnce(T) -> ApiResult<Target>,
) -> ApiResult<Response> {
    let (request, body) = request.into_parts();
    let (_, caller) = app.session(&request).await?;
    let target = target_of(read_json(body).await?)?;

    // Check the limits now, because the console cannot show an error once the browser has followed the link.
    if matches!(target, Target::Archive(_)) {
        drop(archive::admit(app, &caller).await?);
    }

    let ticket = app
        .sessions
        .lock()
        .issue_ticket(bearer(&request).unwrap_or_default(), target);
    let ticket = ticket.ok_or_else(ApiError::session_ended)?;
    Ok(json(&Link {
        url: format!("{DOWNLOAD}?ticket={ticket}"),
    }))
}

/// Serves the target of a ticket.
pub(crate) async fn redeem(State(app): State<Arc<App>>, request: Parts) -> ApiResult<Response> {
    let ticket = parameters(&request)?
        .into_iter()
        .find(|(name, _)| name == "ticket");
    let (login, target) = ticket
        .and_then(|(_, ticket)| app.sessions.lock().redeem(&ticket))
        .ok_or_else(|| {
            ApiError::unauthenticated("the link was used or has expired: start the download again")
        })?;
    let caller = app.verify_login(&request, login.clone()).await?;

    match target {
        Target::Object(object) => {
            let response = send(&app, &login, &request, &object, Body::empty()).await?;
            with_file_name(response, "attachment", &object)
        }
        Target::Preview {
            object,
            content_type,
        } => {
            let mut response = send(&app, &login, &request, &object, Body::empty()).await?;
            if !response.status().is_success() {
                return Ok(response);
            }

            let policy = if content_type == PDF {
                PDF_POLICY
            } else {
                PREVIEW_POLICY
            };
            let headers = response.headers_mut();
            headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
            headers.insert(
                header::CONTENT_SECURITY_POLICY,
                HeaderValue::from_static(policy),
            );
            with_file_name(response, "inline", &object)
        }
        Target::Archive(archive) => {
            let path = archive.file_path();
            let response = archive::start(app, login, &caller, request, archive).await?;
            with_file_name(response, "attachment", &path)
        }
    }
}

/// Sets a response's file name to the last segment of a target's path. The path is already percent-encoded, as RFC 8187
/// requires.
fn with_file_name(mut response: Response, disposition: &str, target: &str) -> ApiResult<Response> {
    let path = target.split('?').next().unwrap_or_default();
    let name = path.rsplit('/').next().unwrap_or_default();
    let value = HeaderValue::try_from(format!("{disposition}; filename*=UTF-8''{name}"))
        .map_err(ApiError::invalid)?;
    response
        .headers_mut()
        .insert(header::CONTENT_DISPOSITION, value);
    Ok(response)
}
