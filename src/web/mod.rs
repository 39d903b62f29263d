//! The admin port. A separate thread, which is not one of the cores, serves it with tokio and axum.
//!
//! | path | response | needs |
//! |---|---|---|
//! | `/metrics` | Prometheus text | |
//! | `/consoles/hamster.html` | the runbooks of the alerts | |
//! | `/health/live` | 200 while the process responds; 503 while a core is blocked | |
//! | `/health/ready` | 200 when the node serves, else 503 with the reasons | |
//! | `/health/settled` | the same, but 503 while no other node should stop; also at `/health/opened` | |
//! | those of `--s3-health` | the same, but 503 until the node has started | |
//! | `/`, `/assets/` | the console's files | |
//! | `/api/openapi.json` | the description of the routes below | |
//! | `/api/v1/` | the admin operations | an administrator's signature or session |
//! | `/api/console/` | sessions, and the console's S3 requests | a session |
//! | `/api/console/sso` | single sign-on | |
//!
//! This thread makes no decisions about the cluster: core 0 verifies credentials and runs operations, and the cores
//! serve the S3 requests. If TLS is on, plain HTTP can still reach the metrics and the health checks, but nothing else.
//!
//! The optional metrics port serves only the metrics, the runbooks and the paths under `/health/`, in plain HTTP. It
//! has its own thread and connection limits.

mod api;
mod assets;
mod error;
mod files;
mod gateway;
mod keyed_semaphore;
mod listener;
mod runbooks;
mod session;

use std::sync::Arc;

use api::openapi;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{any, get, post};
use error::ApiError;
use files::{archive, downloads, objects};
pub use gateway::{API_RESPONSE_TIME, Gateway};
use hamster_node::config::sso::SsoConfig;
use hamster_node::data_dir::Addresses;
use hamster_node::error::Result;
use hamster_node::health::NodeHealth;
use hamster_node::metrics;
use hamster_node::telemetry::stats::StatsRegistry;
use hamster_node::tls::FileTls;
use keyed_semaphore::KeyedSemaphore;
use listener::{Connection, Listener};
use parking_lot::Mutex;
use s3::accept::Throttle;
use s3::service::Settings;
use s3::service::health::Probe;
use session::{auth, rights, sso};
use tokio::sync::Semaphore;

/// The maximum numbers of connections of the two ports.
const ADMIN_CONNECTIONS_MAX: usize = 192;
const METRICS_CONNECTIONS_MAX: usize = 64;

/// Forbids scripts, styles and connections from other origins, markup built from strings, and framing.
const CONTENT_SECURITY_POLICY: &str = "\
    default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
     media-src 'self'; frame-src 'self'; \
     form-action 'none'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for \
     'script'";

/// The inputs of [`start`].
pub(crate) struct Port {
    pub addresses: Addresses,
    /// TLS of the admin port, if it is on.
    pub tls: Option<Arc<FileTls>>,
    /// The provider of single sign-on, if there is one.
    pub sso: Option<SsoConfig>,
    /// Whether the S3 port uses TLS.
    pub s3_has_tls: bool,
    /// Whether the website port uses TLS.
    pub website_has_tls: bool,
    /// The settings of the S3 port, whose trusted proxies apply here too.
    pub settings: Arc<Settings>,
    /// The node's statistics.
    pub registry: Arc<StatsRegistry>,
    /// Whether the node is ready.
    pub health: Arc<NodeHealth>,
    /// The queues to the cores.
    pub gateway: Gateway,
}

/// The state of the admin port.
struct App {
    port: Port,
    sessions: Mutex<session::Sessions>,
    sso: Option<sso::Sso>,
    throttle: Arc<Throttle>,
    /// These limit the zip files that are being sent, in total and for each [`auth::Caller::account`].
    archives: Arc<Semaphore>,
    account_archives: KeyedSemaphore<String>,
}

/// Binds the admin port and the metrics port, and serves them until the process ends.
///
/// # Errors
/// Fails if an address cannot be bound, or a thread cannot be started.
pub(crate) fn start(port: Port) -> Result<()> {
    if let Some(address) = port.addresses.metrics {
        let router = monitoring_routes(&port).fallback(async || {
            text(
                StatusCode::NOT_FOUND,
                "this port serves only /metrics, /consoles/hamster.html, \
                 /health/live, /health/ready and /health/settled\n"
                    .to_owned(),
            )
        });
        let listener = Listener {
            name: "metrics",
            connections_max: METRICS_CONNECTIONS_MAX,
            settings: port.settings.clone(),
            tls: None,
            router,
        };
        listener.start(address)?;
    }

    let address = port.addresses.admin;
    let app = Arc::new(App {
        sso: port.sso.clone().map(sso::Sso::new),
        port,
        sessions: Mutex::default(),
        throttle: Arc::new(auth::new_throttle()),
        archives: Arc::new(Semaphore::new(archive::ARCHIVES_MAX)),
        account_archives: KeyedSemaphore::new(archive::ARCHIVES_PER_ACCOUNT),
    });
    let listener = Listener {
        name: "admin",
        connections_max: ADMIN_CONNECTIONS_MAX,
        settings: app.port.settings.clone(),
        tls: app.port.tls.clone(),
        router: router(app),
    };
    listener.start(address)
}

/// The routes that need no credentials, and cannot reach the cores.
fn monitoring_routes(port: &Port) -> Router {
    let metrics = get(serve_metrics).with_state((port.registry.clone(), port.health.clone()));
    let readiness = get(serve_readiness).with_state(port.health.clone());
    let settled = get(serve_settled).with_state(port.health.clone());
    Router::new()
        .route("/metrics", metrics)
        .route(runbooks::PATH, get(runbooks::page))
        .route("/health/live", get(serve_liveness))
        .route("/health/ready", readiness)
        .route("/health/settled", settled.clone())
        // Version 0.4 recommended this path for rolling restarts.
        .route("/health/opened", settled)
}

async fn serve_settled(State(health): State<Arc<NodeHealth>>) -> Response {
    match health.obstacle() {
        Some(obstacle) if health.is_ready() => text(
            StatusCode::SERVICE_UNAVAILABLE,
            format!("waiting for {obstacle}\n"),
        ),
        _ => serve_readiness(State(health)).await,
    }
}

async fn serve_liveness() -> Response {
    if engine::io::is_core_blocked() {
        text(
            StatusCode::SERVICE_UNAVAILABLE,
            "a core is blocked\n".to_owned(),
        )
    } else {
        text(StatusCode::OK, "live\n".to_owned())
    }
}

fn router(app: Arc<App>) -> Router {
    let protected = api::routes()
        .route("/", get(assets::page))
        // Health checks and bookmarks that were made for MinIO's console request these paths.
        .route("/login", get(async || Redirect::to("./")))
        .route("/minio/login", get(async || Redirect::to("../")))
        .route("/minio/index.html", get(async || Redirect::to("../")))
        .route("/assets/{*name}", get(assets::file))
        .route(
            "/api/openapi.json",
            get(async || api::json(&openapi::document())),
        )
        .route(session::SIGN_IN, post(session::sign_in))
        .route(session::SIGN_OUT, post(session::sign_out))
        .route(session::SESSION, get(session::describe))
        .route(sso::SSO, get(sso::describe))
        .route(sso::START, post(sso::start))
        .route(sso::FINISH, post(sso::finish))
        .route(sso::CHOOSE, post(sso::choose))
        .route(rights::RIGHTS, post(rights::check))
        .route(objects::FORWARD, any(objects::forward))
        .route(objects::SHARE, post(objects::share))
        .route(
            downloads::DOWNLOAD,
            post(downloads::prepare_download).get(downloads::redeem),
        )
        .route(downloads::PREVIEW, post(downloads::prepare_preview))
        .route(downloads::ARCHIVE, post(downloads::prepare_archive))
        .layer(middleware::from_fn_with_state(app.clone(), protect));

    monitoring_routes(&app.port)
        .merge(protected.with_state(app.clone()))
        .fallback(move |request: Request| serve_other_path(app.clone(), request))
}

/// Answers the health checks of `--s3-health`. They are not routes, because the operator's path may collide with one.
async fn serve_other_path(app: Arc<App>, request: Request) -> Response {
    let health = &app.port.health;
    let checks = app.port.settings.health.as_ref();
    match checks.and_then(|checks| checks.probe_at(request.uri().path().as_bytes())) {
        // Scripts that were written for MinIO begin their work as soon as `live` succeeds, so it fails until the node
        // has started.
        Some(Probe::Live) if health.has_started() => serve_liveness().await,
        Some(_) => serve_readiness(State(health.clone())).await,
        None => ApiError::new(
            StatusCode::NOT_FOUND,
            "NotFound",
            "no such path: /api/openapi.json lists the valid paths",
        )
        .into_response(),
    }
}

/// Refuses plain HTTP on a port with TLS, and adds the headers that restrict a browser.
async fn protect(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    let is_tls = Connection::of(request.extensions())
        .peer
        .tls_version
        .is_some();
    if app.port.tls.is_some() && !is_tls {
        return ApiError::denied(
            "this port serves the console and the API only over TLS: use https://",
        )
        .into_response();
    }

    let mut response = next.run(request).await;
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        (header::CACHE_CONTROL, "no-store"),
        (
            header::HeaderName::from_static("cross-origin-opener-policy"),
            "same-origin",
        ),
        (
            header::HeaderName::from_static("cross-origin-resource-policy"),
            "same-origin",
        ),
    ] {
        response
            .headers_mut()
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    response
}

fn text(status: StatusCode, body: String) -> Response {
    (
        status,
        [
            (header::CACHE_CONTROL, "no-store"),
            (header::CONNECTION, "close"),
        ],
        body,
    )
        .into_response()
}

async fn serve_metrics(
    State((registry, health)): State<(Arc<StatsRegistry>, Arc<NodeHealth>)>,
) -> impl IntoResponse {
    let content_type = [(
        header::CONTENT_TYPE,
        "text/plain; version=0.0.4; charset=utf-8",
    )];
    let body = metrics::render(&registry, &health);
    (content_type, text(StatusCode::OK, body))
}

async fn serve_readiness(State(health): State<Arc<NodeHealth>>) -> Response {
    if engine::io::is_core_blocked() {
        return serve_liveness().await;
    }

    let waits_for = health.waits_for();
    if waits_for.is_empty() {
        text(StatusCode::OK, "ready\n".to_owned())
    } else {
        let body = format!("waits for: {}\n", waits_for.join(", "));
        text(StatusCode::SERVICE_UNAVAILABLE, body)
    }
}

#[cfg(test)]
mod tests;
