//! The routes of the admin operations, one for each row of the table. Bodies are JSON, or protobuf
//! for the CLI.

pub(super) mod openapi;

use std::rc::Rc;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use engine::transport::wire::HEAD_BYTES;
use hamster_node::admin::api;
use hamster_node::admin::api::{Caller, PROTOBUF, Row, TABLE};
use raft::state::audit::Route;
use serde::Serialize;

use super::App;
use super::error::{ApiError, ApiResult};
use super::session::auth::{bearer, read_body};

const JSON: &str = "application/json";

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
            "{} needs the level {}, but this key has none: use the root credential, or an admin \
             key (full or read-only) that is not temporary and has no policy",
            row.name, row.level
        )));
    };
    let is_protobuf = request
        .headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|kind| kind == PROTOBUF);
    // An empty body is the default request in protobuf, and so stands for `{}` too.
    let arguments = if is_protobuf || body.is_empty() {
        body.to_vec()
    } else {
        (row.request_from_json)(&body).map_err(ApiError::invalid)?
    };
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
            Ok(api::dispatch(&backend.admin, caller, row.kind, &arguments).await?)
        })
    });
    let response = operation_call.await?.split_off(HEAD_BYTES);
    let (kind, body) = if is_protobuf {
        (PROTOBUF, response)
    } else {
        (JSON, (row.response_to_json)(&response)?)
    };
    Ok(([(header::CONTENT_TYPE, kind)], body).into_response())
}
