//! Authenticates a request by its signature (AWS Signature Version 4, service `hamster`) or by the
//! token of a console session.
//!
//! No credential travels in a cookie, so another site cannot make a browser send one. The key is checked again for
//! every request, so a revocation takes effect immediately.

use std::collections::BTreeSet;
use std::hash::BuildHasher;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use engine::FixedState;
use engine::io::{now, unix_ms};
use hamster_node::admin::api::{Level, SERVICE};
use hamster_node::cluster::CALL_BYTES_MAX;
use hamster_node::telemetry::event_log::{AUDIT, REFUSAL};
use raft::state::audit::{Actor, Route};
use raft::state::command::Authority;
use raft::state::record::KeyRecord;
use s3::accept::{Client, Group, Port, Throttle, fingerprint};
use s3::auth::sigv4::keys::Secret;
use s3::auth::sigv4::{Verified, Verifier};
use s3::error::S3Result;
use s3::http::head::RequestHead;
use s3::iam::policy::S3_ARN;
use s3::iam::principal::Principal;
use s3::limits::{THROTTLED_DELAY, ThrottleLimits};
use s3::name::BucketName;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Login;
use crate::web::App;
use crate::web::error::{ApiError, ApiResult};
use crate::web::gateway::Backend;
use crate::web::listener::{Connection, values};

/// The time limit for receiving a body that is not an object.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Verifies the credential of one request against the current keys.
type Verify = dyn Fn(&mut Verifier) -> S3Result<Verified> + Send + Sync;

/// The credential of a request. It can be verified again for as long as the request lasts.
#[derive(Clone)]
pub(crate) struct Credential {
    verify: Arc<Verify>,
    level_of: fn(&Principal) -> Option<Level>,
}

impl Credential {
    /// Verifies the credential again, and returns the records that give it this level; `None` if it no longer has the
    /// level.
    pub(crate) fn authority(&self, backend: &Backend, level: Level) -> Option<Authority> {
        let verified = (self.verify)(&mut backend.verifier().ok()?.borrow_mut()).ok()?;
        let principal = verified.principal;

        let has_level = (self.level_of)(&principal) >= Some(level);
        has_level.then(|| Authority {
            caller: Some(Box::new(principal.caller())),
            ..principal.authority()
        })
    }
}

/// The holder of a valid credential.
pub(crate) struct Caller {
    /// The name of its key.
    pub(crate) name: String,
    /// The person who has signed in, if `name` is a role.
    pub(crate) person: Option<SignedInPerson>,
    /// The highest level of admin operations that it may run; `None` if it may run none.
    pub(crate) level: Option<Level>,
    /// The buckets that its key's permissions mention. The key may be unable to list all buckets.
    pub(crate) buckets: BTreeSet<String>,
    /// The caller's identity for the audit log, with the console as its route.
    pub(crate) actor: Actor,
    pub(crate) credential: Credential,
}

/// A person whom a provider has identified.
pub(crate) struct SignedInPerson {
    /// The person's display name.
    pub(crate) name: String,
    /// The provider's permanent id of the person.
    pub(crate) subject: String,
}

impl Caller {
    /// The name under which the caller's sessions, connections and operations are limited. Each person has a separate
    /// account, so that people who share a role do not displace each other.
    pub(crate) fn account(&self) -> String {
        match &self.person {
            Some(person) => format!("person {}", person.subject),
            // For a service account that a user has made, this is the user.
            None => self.actor.key.clone(),
        }
    }
}

/// Returns the admin port's throttle: an address may fail 10 times in a burst, and then 10 times a minute. The throttle
/// waits within a call to core 0, so its longest wait must leave that call time to catch up with the leader (the read
/// barrier).
pub(crate) fn new_throttle() -> Throttle {
    let limits = ThrottleLimits {
        burst: 10,
        interval: Duration::from_secs(6),
        further_wait_max: Duration::from_secs(12),
        wait_max: Duration::from_secs(20),
    };
    Throttle::new(Port::Admin, limits)
}

/// Receives a small body.
pub(crate) async fn read_body(body: Body) -> ApiResult<Bytes> {
    let read = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, CALL_BYTES_MAX)).await;
    match read {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(error)) => Err(ApiError::invalid(format!(
            "its body is unreadable or larger than 64 KiB ({error})"
        ))),
        Err(_) => Err(ApiError::invalid("its body did not arrive in time")),
    }
}

/// Like [`read_json`], for a request that has no session yet.
pub(crate) async fn read_sign_in<T: DeserializeOwned>(request: &Parts, body: Body) -> ApiResult<T> {
    // Require JSON, which another site can send only after a CORS preflight that fails. Otherwise that site could get
    // the browser's address throttled with failed sign-ins.
    let kind = request.headers.get(header::CONTENT_TYPE);
    if kind.is_none_or(|kind| !kind.as_bytes().starts_with(b"application/json")) {
        return Err(ApiError::invalid(
            "its Content-Type must be application/json",
        ));
    }
    read_json(body).await
}

/// Receives a small body of JSON.
pub(crate) async fn read_json<T: DeserializeOwned>(body: Body) -> ApiResult<T> {
    // The parser's message could quote a secret.
    serde_json::from_slice(&read_body(body).await?).map_err(|_| {
        ApiError::invalid(
            "its JSON is missing a field, or has a field of the wrong type: see /api/openapi.json",
        )
    })
}

/// Returns the token in a request's `Authorization: Bearer` header.
pub(crate) fn bearer(request: &Parts) -> Option<&str> {
    request
        .headers
        .get(header::AUTHORIZATION)?
        .to_str()
        .ok()?
        .strip_prefix("Bearer ")
}

/// Returns the function that verifies the credentials of a session.
pub(crate) fn check_secret(
    login: Login,
) -> impl Fn(&mut Verifier) -> S3Result<Verified> + Send + Sync + 'static {
    let secret = Secret::new(login.credentials.secret_access_key.as_str());
    move |verifier| {
        verifier.verify_secret(
            &login.credentials.access_key_id,
            &secret,
            login.token(),
            unix_ms() / 1000,
        )
    }
}

impl App {
    /// Returns the address of a request's client, behind any trusted proxies.
    pub(crate) fn client_of(&self, request: &Parts) -> Option<SocketAddr> {
        let peer = Connection::of(&request.extensions).peer;
        peer.client(&self.port.settings.proxies, |name| {
            values(&request.headers, name)
        })
    }

    /// Like [`App::client_of`], for the log.
    pub(crate) fn address_of(&self, request: &Parts) -> IpAddr {
        self.client_of(request)
            .map_or(IpAddr::from([0; 4]), |client| client.ip().to_canonical())
    }

    /// Verifies a request's session, and returns its credentials and its holder.
    pub(crate) async fn session(&self, request: &Parts) -> ApiResult<(Login, Caller)> {
        let login = bearer(request)
            .and_then(|token| self.sessions.lock().find(token))
            .ok_or_else(ApiError::session_ended)
            .inspect_err(|error| self.log_failure(request, error))?;
        let verified = self.verify_login(request, login.clone()).await;
        let caller = verified.inspect_err(|error| self.log_failure(request, error))?;
        Ok((login, caller))
    }

    /// Verifies the credentials of a session.
    pub(crate) async fn verify_login(&self, request: &Parts, login: Login) -> ApiResult<Caller> {
        let level_of = if login.temporary.is_some() {
            level_of_person
        } else {
            level_of_key
        };
        let credential = Credential {
            verify: Arc::new(check_secret(login)),
            level_of,
        };
        self.verify(request, credential, None).await
    }

    /// Counts and logs a failed single sign-on. Returns the error, or the throttle's error if the client has failed too
    /// often.
    pub(crate) async fn count_failure(&self, request: &Parts, mut error: ApiError) -> ApiError {
        let client = Client {
            port: Port::Admin,
            address: self.client_of(request),
            fingerprint: 0,
            slot: &Connection::of(&request.extensions).slot,
        };
        if error.status == StatusCode::UNAUTHORIZED
            && self.throttle.count_failure(client, now()).is_err()
        {
            tokio::time::sleep(THROTTLED_DELAY).await;
            error = ApiError::too_many_attempts();
        }

        self.log_failure(request, &error);
        error
    }

    /// Logs an error, if it says that a client's credential is wrong or that the client is throttled.
    fn log_failure(&self, request: &Parts, error: &ApiError) {
        if matches!(
            error.status,
            StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS
        ) {
            tracing::warn!(
                name: REFUSAL,
                target: AUDIT,
                port = "admin",
                caller = %self.address_of(request),
                reason = %error.body.message,
                "the admin port refused a credential"
            );
        }
    }

    /// Verifies a request's session or signature.
    pub(crate) async fn authenticate(&self, request: &Parts, body: Bytes) -> ApiResult<Caller> {
        if bearer(request).is_some() {
            let (_, caller) = self.session(request).await?;
            return Ok(caller);
        }

        if !request.headers.contains_key(header::AUTHORIZATION) {
            let error = ApiError::unauthenticated(format!(
                "sign the request with an admin key, by AWS Signature Version 4 for the service \
                 `{SERVICE}`"
            ));
            self.log_failure(request, &error);
            return Err(error);
        }

        let head = to_head(request)?;
        let verify = move |verifier: &mut Verifier| {
            verifier.verify_service(SERVICE, &head, &body, unix_ms() / 1000)
        };
        self.throttled(request, verify).await
    }

    /// Verifies a credential under the throttle, because the client has chosen it and may be guessing.
    pub(crate) async fn throttled(
        &self,
        request: &Parts,
        verify: impl Fn(&mut Verifier) -> S3Result<Verified> + Send + Sync + 'static,
    ) -> ApiResult<Caller> {
        let credential = Credential {
            verify: Arc::new(verify),
            level_of: level_of_key,
        };

        // The delay begins now, so that it hides how long the verification takes.
        let delay = tokio::time::sleep(THROTTLED_DELAY);
        let throttle = Some(self.throttle.clone());
        let result = self.verify(request, credential, throttle).await;
        if let Err(error) = &result {
            self.log_failure(request, error);
            if error.status == StatusCode::TOO_MANY_REQUESTS {
                delay.await;
            }
        }
        result
    }

    async fn verify(
        &self,
        request: &Parts,
        credential: Credential,
        throttle: Option<Arc<Throttle>>,
    ) -> ApiResult<Caller> {
        let address = self.client_of(request);
        let fingerprint = fingerprint(|name| values(&request.headers, name));
        let slot = Connection::of(&request.extensions).slot;

        let identify = async move |backend: Rc<Backend>| {
            let client = Client {
                port: Port::Admin,
                address,
                fingerprint,
                slot: &slot,
            };
            let throttled = throttle.as_deref().zip(Some(client));
            let principal = backend.authenticate(throttled, &*credential.verify).await?;

            let name = principal.name().unwrap_or_default().to_owned();
            let buckets = backend
                .admin
                .metadata
                .keys()
                .named(&name)
                .map(|key| named_buckets(&key));
            let person = principal.person_name().zip(principal.session());
            let caller = Caller {
                name,
                person: person.map(|(name, session)| SignedInPerson {
                    name: name.to_owned(),
                    subject: session.caller.clone(),
                }),
                level: (credential.level_of)(&principal),
                buckets: buckets.unwrap_or_default(),
                actor: principal.actor(Route::Console, address),
                credential,
            };

            slot.set_group(Group::Key(FixedState.hash_one(caller.account())));
            Ok(caller)
        };

        let gateway = &self.port.gateway;
        gateway
            .call(move |backend| Box::pin(identify(backend)))
            .await
    }
}

/// Returns the level that an S3 credential gives, which is never [`Level::Local`].
fn level_of_key(principal: &Principal) -> Option<Level> {
    if principal.is_administrator() {
        Some(Level::Operate)
    } else if principal.is_read_only_administrator() {
        Some(Level::Observe)
    } else {
        None
    }
}

/// Returns the level of a person who has signed in to the console with a role. The session's credentials have no
/// policy, and never leave the node. Credentials that STS issues for the same role have no level.
fn level_of_person(principal: &Principal) -> Option<Level> {
    let role = principal.identity()?;
    if role.is_unrestricted_admin() {
        Some(Level::Operate)
    } else if role.is_read_only_admin {
        Some(Level::Observe)
    } else {
        None
    }
}

/// Converts a request's head to the form that the verifier reads.
fn to_head(request: &Parts) -> ApiResult<RequestHead> {
    let mut text = format!("{} {} HTTP/1.1\r\n", request.method, request.uri).into_bytes();
    let mut head = RequestHead::new();
    for (name, value) in &request.headers {
        text.extend([name.as_str().as_bytes(), b": ", value.as_bytes(), b"\r\n"].concat());
    }
    text.extend(b"\r\n");
    match head.parse(&text) {
        Ok(Some(_)) => Ok(head),
        Ok(None) => Err(ApiError::invalid("its head is incomplete")),
        Err(error) => Err(ApiError::invalid(error.message())),
    }
}

/// Returns the buckets in a key's `--read` and `--write`, and in the Allow statements of its policy.
fn named_buckets(key: &KeyRecord) -> BTreeSet<String> {
    fn as_list(value: &Value) -> &[Value] {
        value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice)
    }

    let policy: Value = serde_json::from_str(&key.policy).unwrap_or_default();
    let allow_statements = as_list(&policy["Statement"])
        .iter()
        .filter(|statement| statement["Effect"] == "Allow");
    let resources = allow_statements.flat_map(|statement| as_list(&statement["Resource"]));
    let in_policy =
        resources.filter_map(|arn| arn.as_str()?.strip_prefix(S3_ARN)?.split('/').next());

    let names = key
        .read
        .iter()
        .chain(&key.write)
        .map(|entry| s3::iam::principal::bucket_and_prefix(entry).0)
        .chain(in_policy);
    names
        .filter(|name| BucketName::parse(name).is_ok())
        .map(str::to_owned)
        .collect()
}
