//! Single sign-on for the console, by OpenID Connect's authorisation code flow with PKCE.
//!
//! 1. The console asks [`start`] for the provider's URL, and keeps the [flow]'s token in its tab.
//! 2. The provider sends the browser back to the console, which passes the response and the token to [`finish`].
//! 3. The node redeems the code, verifies the ID token, and begins a session with temporary credentials of a
//!    [role](roles). A person with several roles first picks one, through [`choose`].
//!
//! No cookie is involved, and the browser never sees the ID token or the credentials. Calls to the provider run on
//! separate threads, so a provider that hangs delays only these routes.

mod flow;
mod roles;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use engine::io::{Instant, now, unix_ms};
use hamster_client::net::oidc::{Discovery, Provider, Redemption};
use hamster_node::config::sso::SsoConfig;
use hamster_node::limits::ISSUER_FETCH_TIMEOUT;
use hamster_node::telemetry::event_log::{AUDIT, REFUSAL};
use parking_lot::Mutex;
use raft::state::record::WebIdentity;
use s3::accept::{fingerprint, network};
use s3::auth::web_identity::Claims;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use self::flow::{FLOW_LIFETIME, Flow, FlowError, Flows};
use self::roles::{Assumed, Identified};
use super::auth::read_sign_in;
use super::{SessionReport, TokenHash};
use crate::web::api::json;
use crate::web::error::{ApiError, ApiResult};
use crate::web::keyed_semaphore::KeyedSemaphore;
use crate::web::listener::values;
use crate::web::{App, session};

pub(crate) const SSO: &str = "/api/console/sso";
pub(crate) const START: &str = "/api/console/sso/start";
pub(crate) const FINISH: &str = "/api/console/sso/finish";
pub(crate) const CHOOSE: &str = "/api/console/sso/choose";

/// How long the discovery document is used, and how long a failure to fetch it is remembered.
const DISCOVERY_LIFETIME: Duration = Duration::from_secs(300);
const FAILURE_LIFETIME: Duration = Duration::from_secs(3);
/// The maximum number of concurrent calls to the provider, in total and for one address. Each client at an address may
/// have one call at a time.
const CALLS_MAX: usize = 16;
const CALLS_PER_NETWORK: usize = 4;
/// The maximum number of people who are choosing a role.
const CHOICES_MAX: usize = 1024;
/// The maximum length in bytes of an authorisation code.
const CODE_BYTES_MAX: usize = 4096;

/// The state of single sign-on.
pub(crate) struct Sso {
    config: SsoConfig,
    flows: Mutex<Flows>,
    /// The result of the last attempt to fetch the discovery document, and the time until which it is cached.
    discovery: tokio::sync::Mutex<Option<(Instant, ApiResult<Arc<Discovery>>)>>,
    calls: Arc<Semaphore>,
    network_calls: KeyedSemaphore<u64>,
    client_calls: KeyedSemaphore<Client>,
    choices: Mutex<BTreeMap<TokenHash, Choice>>,
}

/// On whose behalf the provider is called. The default is this node itself.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    /// The client's address, as limits count it. See [`network`].
    network: u64,
    /// A hash that distinguishes the clients at one address. See [`fingerprint`].
    fingerprint: u64,
}

/// A person who has yet to choose a role.
struct Choice {
    person: Identified,
    began: Instant,
}

/// Whether and where people can sign in through a provider.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SsoOffer {
    /// The provider's issuer; null without single sign-on.
    issuer: Option<String>,
    /// The console's URL to which the provider returns. A sign-in must begin there.
    console_url: Option<String>,
}

/// The start of a sign-in.
#[derive(Serialize, JsonSchema)]
pub(crate) struct SsoStart {
    /// The provider's page to which the browser goes.
    url: String,
    /// A secret that finishes this sign-in, once and within ten minutes.
    flow: String,
}

/// The provider's response.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct SsoFinish {
    /// The secret from the start of the sign-in.
    flow: String,
    state: String,
    code: String,
    /// The issuer, if the provider names it (RFC 9207).
    iss: Option<String>,
}

/// The result of a sign-in.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum SsoResult {
    /// The new session.
    Session(SessionReport),
    /// The person has several roles.
    Roles {
        /// Their names.
        roles: Vec<String>,
        /// A secret with which to choose one, once and within ten minutes.
        choice: String,
    },
}

/// The choice of a role.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct SsoChoice {
    choice: String,
    role: String,
}

impl From<FlowError> for ApiError {
    fn from(error: FlowError) -> ApiError {
        match error {
            FlowError::Foreign => {
                refused("it was not begun in this tab and at this node, or the node has restarted")
            }
            FlowError::Expired => refused("it has taken more than ten minutes"),
            FlowError::Used => refused("its response was used before"),
            FlowError::TooMany => busy(),
        }
    }
}

fn refused(why: &str) -> ApiError {
    ApiError::unauthenticated(format!(
        "the sign-in was refused because {why}: sign in again"
    ))
}

fn busy() -> ApiError {
    ApiError::unavailable("too many people are signing in: try again")
}

fn provider_failed(why: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!(
        "cannot sign in through the provider ({why}): try again, or use an access key"
    ))
}

impl Sso {
    pub(crate) fn new(config: SsoConfig) -> Sso {
        Sso {
            config,
            flows: Mutex::new(Flows::new()),
            discovery: tokio::sync::Mutex::default(),
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            network_calls: KeyedSemaphore::new(CALLS_PER_NETWORK),
            client_calls: KeyedSemaphore::new(1),
            choices: Mutex::default(),
        }
    }

    /// Calls the provider for a client. The thread keeps the permits, so a client cannot get them back by
    /// disconnecting.
    async fn call<T: Send + 'static>(
        &self,
        client: Client,
        call: impl FnOnce(Provider) -> Result<T, String> + Send + 'static,
    ) -> ApiResult<T> {
        let client_permit = self
            .client_calls
            .acquire_within(client, ISSUER_FETCH_TIMEOUT)
            .await
            .ok_or_else(busy)?;
        let network_permit = self
            .network_calls
            .acquire_within(client.network, ISSUER_FETCH_TIMEOUT)
            .await
            .ok_or_else(busy)?;
        let permit = timeout(ISSUER_FETCH_TIMEOUT, self.calls.clone().acquire_owned())
            .await
            .map_err(|_| busy())?;

        let config = self.config.clone();
        let thread = tokio::task::spawn_blocking(move || {
            let _permits = (client_permit, network_permit, permit);
            Provider::new(&config.issuer, &config.ca)?.call(call)
        });

        let ended = timeout(ISSUER_FETCH_TIMEOUT, thread)
            .await
            .map_err(provider_failed)?;
        ended.map_err(provider_failed)?.map_err(|why| {
            tracing::warn!("cannot use the provider of single sign-on: {why}");
            provider_failed(why)
        })
    }

    /// Returns the discovery document. It is cached, because unauthenticated clients can trigger this call.
    async fn discovery(&self) -> ApiResult<Arc<Discovery>> {
        let mut last = timeout(ISSUER_FETCH_TIMEOUT, self.discovery.lock())
            .await
            .map_err(provider_failed)?;
        if let Some((until, result)) = &*last
            && now() < *until
        {
            return result.clone();
        }

        // All clients share the result, so the call is made as the node itself, and does not wait behind the calls of
        // one address.
        let result = self
            .call(Client::default(), |provider| {
                provider.discover().map(Arc::new)
            })
            .await;

        let lifetime = if result.is_ok() {
            DISCOVERY_LIFETIME
        } else {
            FAILURE_LIFETIME
        };
        *last = Some((now() + lifetime, result.clone()));
        result
    }

    /// Verifies the provider's response, and consumes its flow.
    async fn identify(&self, client: Client, response: SsoFinish) -> ApiResult<Identified> {
        let flow = self
            .flows
            .lock()
            .resume(&response.flow, &response.state, now())?;

        let issuer = self.config.issuer.as_str();
        if response.iss.is_some_and(|named| named != issuer) {
            return Err(refused("the response comes from another provider"));
        }

        // Reject a malformed code here. The provider might answer it with an error that looks like an outage, which the
        // throttle does not count.
        let is_printable = response.code.bytes().all(|byte| byte.is_ascii_graphic());
        if !(1..=CODE_BYTES_MAX).contains(&response.code.len()) || !is_printable {
            return Err(refused("its code is malformed"));
        }

        self.flows.lock().attempt(&flow)?;
        let (id_token, keys) = self.redeem(client, &flow, response.code).await?;

        let provider = WebIdentity {
            issuer: issuer.to_owned(),
            audience: self.config.registration.client_id.clone(),
            jwks: keys,
            ..WebIdentity::default()
        };
        let verified_ms = unix_ms();
        let claims = Claims::verify(&provider, &id_token, verified_ms)
            .map_err(|error| ApiError::unauthenticated(error.message()))?;
        if claims.text("nonce") != Some(&flow.nonce) {
            return Err(refused("the ID token belongs to another sign-in"));
        }

        self.flows.lock().finish(&flow, now())?;
        Ok(Identified {
            provider,
            id_token,
            verified_ms,
            claims,
        })
    }

    /// Returns the ID token for a code, and the provider's keys. The keys are fetched each time, so that a new key
    /// works immediately.
    async fn redeem(
        &self,
        client: Client,
        flow: &Flow,
        code: String,
    ) -> ApiResult<(String, String)> {
        let discovery = self.discovery().await?;
        let verifier = flow.verifier.clone();
        let registration = self.config.registration.clone();
        let redeemed = self.call(client, move |provider| {
            match provider.redeem(&discovery, &registration, &code, &verifier)? {
                Redemption::IdToken(token) => Ok(Some((token, provider.keys(&discovery)?))),
                Redemption::InvalidCode => Ok(None),
            }
        });
        redeemed
            .await?
            .ok_or_else(|| refused("the provider does not accept its code"))
    }

    /// Remembers a person who has to choose a role, in place of any earlier choice of theirs. Returns the choice's
    /// token.
    fn await_choice(&self, person: Identified) -> ApiResult<String> {
        let mut choices = self.choices.lock();
        choices.retain(|_, choice| {
            choice.began.elapsed() < FLOW_LIFETIME
                && choice.person.claims.subject() != person.claims.subject()
        });
        if choices.len() >= CHOICES_MAX {
            return Err(busy());
        }

        let token = session::new_token();
        choices.insert(
            session::hash(&token),
            Choice {
                person,
                began: now(),
            },
        );
        Ok(token)
    }
}

impl App {
    fn sso(&self) -> ApiResult<&Sso> {
        self.sso.as_ref().ok_or_else(|| {
            ApiError::new(
                StatusCode::NOT_FOUND,
                "NotFound",
                "this node has no single sign-on: start it with --sso-issuer",
            )
        })
    }
}

pub(crate) async fn describe(State(app): State<Arc<App>>) -> Response {
    let config = app.sso.as_ref().map(|sso| &sso.config);
    json(&SsoOffer {
        issuer: config.map(|config| config.issuer.clone()),
        console_url: config.map(|config| config.registration.redirect_uri.clone()),
    })
}

pub(crate) async fn start(State(app): State<Arc<App>>) -> ApiResult<Response> {
    let sso = app.sso()?;
    let discovery = sso.discovery().await?;
    let flow = sso.flows.lock().begin(now());
    let registration = &sso.config.registration;
    let url = discovery.authorisation_url(&[
        ("response_type", "code"),
        ("client_id", &registration.client_id),
        ("redirect_uri", &registration.redirect_uri),
        ("scope", &sso.config.scope),
        ("state", &flow.state),
        ("nonce", &flow.nonce),
        ("code_challenge", &flow.challenge()),
        ("code_challenge_method", "S256"),
    ]);
    Ok(json(&SsoStart {
        url: url.map_err(provider_failed)?,
        flow: flow.token(),
    }))
}

pub(crate) async fn finish(State(app): State<Arc<App>>, request: Request) -> ApiResult<Response> {
    let sso = app.sso()?;
    let (request, body) = request.into_parts();
    let response = read_sign_in(&request, body).await?;

    // Nothing in a response can be guessed, so the throttle applies only after a failure, and never blocks a valid
    // response.
    let client = Client {
        network: network(app.client_of(&request)),
        fingerprint: fingerprint(|name| values(&request.headers, name)),
    };
    let person = match sso.identify(client, response).await {
        Ok(person) => person,
        Err(error) => return Err(app.count_failure(&request, error).await),
    };

    begin_session(&app, &request, person, None).await
}

pub(crate) async fn choose(State(app): State<Arc<App>>, request: Request) -> ApiResult<Response> {
    let sso = app.sso()?;
    let (request, body) = request.into_parts();
    let SsoChoice { choice, role } = read_sign_in(&request, body).await?;
    let choice = sso.choices.lock().remove(&session::hash(&choice));
    let Some(choice) = choice.filter(|choice| choice.began.elapsed() < FLOW_LIFETIME) else {
        return Err(refused("no role was chosen in time"));
    };
    begin_session(&app, &request, choice.person, Some(role)).await
}

async fn begin_session(
    app: &App,
    request: &Parts,
    person: Identified,
    role: Option<String>,
) -> ApiResult<Response> {
    let assume = app.port.gateway.call(move |backend| {
        Box::pin(async move {
            let assumed = roles::assume(&backend, &person, role).await?;
            Ok((assumed, person))
        })
    });

    let (assumed, person) = assume.await.inspect_err(|error| {
        tracing::warn!(
            name: REFUSAL,
            target: AUDIT,
            port = "admin",
            caller = %app.address_of(request),
            reason = %error.body.message,
            "single sign-on was refused"
        );
    })?;

    let result = match assumed {
        Assumed::Role(login) => {
            let caller = app.verify_login(request, login.clone()).await?;
            SsoResult::Session(session::begin(app, request, login, caller))
        }
        Assumed::Undecided(roles) => SsoResult::Roles {
            roles,
            choice: app.sso()?.await_choice(person)?,
        },
    };
    Ok(json(&result))
}
