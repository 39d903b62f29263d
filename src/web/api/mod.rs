//! The routes of the admin operations, one for each row of [`TABLE`]. Bodies are JSON. The CLI uses protobuf
//! for the few operations that have it.

pub(super) mod openapi;

use std::rc::Rc;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use hamster_node::admin::api;
use hamster_node::admin::api::{Caller, JSON, PROTOBUF, Row, TABLE};
use raft::state::audit::Route;
use serde::Serialize;

use super::App;
use super::error::{ApiError, ApiResult};
use super::session::auth::{bearer, read_body};

pub(super) fn routes() -> Router<Arc<App>> {
    let mut router = Router::new();
    for row in TABLE {
        let handler = post(move |State(app), request| run(app, row, request));
        router = router.route(&api::path(row.name), handler);
    }
    router
}

/// Returns a JSON response.
pub(super) fn json(value: &impl Serialize) -> Response {
    (
        [(header::CONTENT_TYPE, JSON)],
        serde_json::json!(value).to_string(),
    )
        .into_response()
}

async fn run(app: Arc<App>, row: &'static Row, request: Request) -> ApiResult<Response> {
    let (request, body) = request.into_parts();
    let body = read_body(body).await?;
    let caller = app.authenticate(&request, body.clone()).await?;

    let mut actor = caller.actor.clone();
    if bearer(&request).is_none() {
        actor.set_route(Route::AdminApi);
    }
    let Some(level) = caller.level else {
        api::log_denial(&actor, row.name, row.level);
        return Err(ApiError::denied(format!(
            "{} needs the level {}, but this key has none: use the root credentials, or an admin \
             key (full or read-only) that is not temporary and has no policy",
            row.name, row.level
        )));
    };

    let is_protobuf = request
        .headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind == PROTOBUF);
    let protobuf_kind = row.kind.filter(|_| is_protobuf);
    if is_protobuf && protobuf_kind.is_none() {
        // The CLI of version 0.4 calls every operation in protobuf.
        return Err(api::version_mismatch(&format!("{} in protobuf", row.name)).into());
    }

    let account = caller.account();
    let credential = caller.credential;
    let operation_call = app.port.gateway.run_operation(&account, move |backend| {
        Box::pin(async move {
            let verifying = backend.clone();
            let authorise = move || credential.authority(&verifying, level);
            let caller = Caller {
                actor: &actor,
                level,
                authorise: Some(Rc::new(authorise)),
            };
            let response = match protobuf_kind {
                Some(kind) => api::dispatch_protobuf(&backend.admin, caller, kind, &body).await,
                None => api::dispatch_json(&backend.admin, caller, row.name, &body).await,
            };
            Ok(response?)
        })
    });

    let response = operation_call.await?;

    let content_type = if is_protobuf { PROTOBUF } else { JSON };
    Ok(([(header::CONTENT_TYPE, content_type)], response).into_response())
}
