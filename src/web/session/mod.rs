//! The console's sessions. A session is a random token that stands for a [`Login`], in the memory
//! of one node.

pub(super) mod auth;
pub(super) mod rights;
pub(super) mod sso;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use auth::{Caller, bearer, check_secret, read_sign_in};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use engine::io::{Instant, fill_random, now};
use hamster_client::net::http::Signer;
use hamster_node::admin::api::Level;
use hamster_node::config::credentials::Credentials;
use hamster_node::telemetry::event_log::AUDIT;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::App;
use super::api::json;
use super::error::{ApiError, ApiResult};
use super::files::downloads::Target;

pub(super) const SIGN_IN: &str = "/api/console/sign-in";
pub(super) const SIGN_OUT: &str = "/api/console/sign-out";
pub(super) const SESSION: &str = "/api/console/session";

pub(super) const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// The maximum number of sessions of one access key or person. At the limit, its oldest session is closed.
const KEY_SESSIONS_MAX: usize = 32;
/// The maximum number of sessions in total. At the limit, the key with the most sessions loses its oldest one.
const SESSIONS_MAX: usize = if cfg!(test) { 128 } else { 4096 };
/// The maximum number of tickets of one session.
const TICKETS_MAX: usize = 16;

/// The SHA-256 of a token, so that the time of a comparison reveals nothing about the token.
pub(super) type TokenHash = [u8; 32];

/// The credentials with which a session signs its requests.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) credentials: Credentials,
    /// Set for single sign-on.
    pub(super) temporary: Option<Temporary>,
}

/// The extra parts of temporary credentials.
#[derive(Clone)]
pub(super) struct Temporary {
    pub(super) token: String,
    /// When the credentials expire, in milliseconds since 1970.
    pub(super) expires_ms: u64,
}

impl Login {
    /// The session token of temporary credentials.
    pub(super) fn token(&self) -> Option<&str> {
        self.temporary
            .as_ref()
            .map(|temporary| temporary.token.as_str())
    }

    pub(super) fn signer(&self, region: &str) -> Signer {
        Signer::new(&self.credentials, self.token(), region)
    }
}

/// The open sessions, oldest first.
#[derive(Default)]
pub(super) struct Sessions(Vec<Session>);

struct Session {
    token: TokenHash,
    login: Login,
    /// The name under which the session is limited. See [`Caller::account`].
    account: String,
    began: Instant,
    tickets: Vec<Ticket>,
}

/// A token in a URL that authorises a download or a preview. It is needed because a browser cannot send a header when
/// it follows a link.
struct Ticket {
    token: TokenHash,
    issued: Instant,
    target: Target,
}

pub(super) fn hash(token: &str) -> TokenHash {
    Sha256::digest(token).into()
}

pub(super) fn new_token() -> String {
    let mut bytes = [0; 32];
    fill_random(&mut bytes);
    hex::encode(bytes)
}

impl Sessions {
    fn open(&mut self, login: Login, account: String) -> String {
        // If a limit is reached, make room by closing the oldest session of one account.
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for session in &self.0 {
            *counts.entry(&session.account).or_default() += 1;
        }
        let evicted_account = if counts.get(account.as_str()) >= Some(&KEY_SESSIONS_MAX) {
            Some(account.as_str())
        } else if self.0.len() >= SESSIONS_MAX {
            let accounts = self.0.iter().rev().map(|session| session.account.as_str());
            accounts.max_by_key(|account| counts[account])
        } else {
            None
        };
        let oldest = self
            .0
            .iter()
            .position(|session| Some(session.account.as_str()) == evicted_account);
        if let Some(oldest) = oldest {
            self.0.remove(oldest);
        }

        let token = new_token();
        self.0.push(Session {
            token: hash(&token),
            login,
            account,
            began: now(),
            tickets: Vec::new(),
        });
        token
    }

    fn current(&mut self) -> impl Iterator<Item = &mut Session> {
        let expired = self
            .0
            .partition_point(|session| session.began.elapsed() > SESSION_LIFETIME);
        self.0.drain(..expired);
        self.0.iter_mut()
    }

    /// Returns the credential of a session.
    pub(super) fn find(&mut self, token: &str) -> Option<Login> {
        let token = hash(token);
        self.current()
            .find(|session| session.token == token)
            .map(|session| session.login.clone())
    }

    /// Returns a ticket with which a session fetches `target`.
    pub(super) fn issue_ticket(&mut self, token: &str, target: Target) -> Option<String> {
        let token = hash(token);
        let ticket = new_token();
        let tickets = &mut self
            .current()
            .find(|session| session.token == token)?
            .tickets;

        // Keep only one ticket for an archive, because its list of names can take a lot of memory.
        if matches!(target, Target::Archive(_)) {
            tickets.retain(|ticket| !matches!(ticket.target, Target::Archive(_)));
        }
        tickets.drain(..tickets.len().saturating_sub(TICKETS_MAX - 1));

        tickets.push(Ticket {
            token: hash(&ticket),
            issued: now(),
            target,
        });
        Some(ticket)
    }

    /// Returns the credentials of a ticket's session, and the ticket's target. This consumes the ticket, unless it is
    /// for a preview.
    pub(super) fn redeem(&mut self, ticket: &str) -> Option<(Login, Target)> {
        let token = hash(ticket);
        for session in self.current() {
            let Some(index) = session
                .tickets
                .iter()
                .position(|ticket| ticket.token == token)
            else {
                continue;
            };

            let ticket = session.tickets.remove(index);
            if ticket.issued.elapsed() >= ticket.target.lifetime() {
                return None;
            }

            let target = ticket.target.clone();
            // Keep the ticket, because a media player requests one range after another.
            if matches!(target, Target::Preview { .. }) {
                session.tickets.push(ticket);
            }
            return Some((session.login.clone(), target));
        }
        None
    }
}

/// The credential with which a session begins.
#[derive(Deserialize, JsonSchema)]
pub(super) struct SignIn {
    access_key_id: String,
    secret_access_key: String,
}

/// The description of a session.
#[derive(Serialize, JsonSchema)]
pub(super) struct SessionReport {
    /// The value for `Authorization: Bearer`, only in the response to the sign-in. It lasts 12
    /// hours, at this node.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    /// The name of the key or the role.
    name: String,
    /// Who has signed in through the provider; null for an access key.
    person: Option<String>,
    /// When such a session and its shared links end, milliseconds since 1970.
    expires_ms: Option<u64>,
    /// The highest level of admin operations that the key may run; null if it may run none.
    level: Option<Level>,
    /// The buckets that the key's permissions name.
    buckets: BTreeSet<String>,
    /// The number of this node's S3 port.
    s3_port: Option<u16>,
    /// Whether that port uses TLS.
    s3_tls: bool,
    /// The region for which clients sign.
    region: String,
    /// This node's first website port, if it has one.
    website: Option<WebsitePort>,
    /// The version of this node.
    version: &'static str,
}

/// Where a node serves websites.
#[derive(Serialize, JsonSchema)]
struct WebsitePort {
    port: u16,
    /// Whether the port uses TLS.
    tls: bool,
    /// The first `--website-domain`.
    domain: Option<String>,
}

fn report(app: &App, login: &Login, caller: Caller) -> SessionReport {
    SessionReport {
        token: None,
        name: caller.name,
        person: caller.person.map(|person| person.name),
        expires_ms: login
            .temporary
            .as_ref()
            .map(|temporary| temporary.expires_ms),
        level: caller.level,
        buckets: caller.buckets,
        s3_port: app.port.addresses.s3.first().map(|address| address.port()),
        s3_tls: app.port.s3_has_tls,
        region: app.port.settings.region.clone(),
        website: app
            .port
            .addresses
            .website
            .first()
            .map(|address| WebsitePort {
                port: address.port(),
                tls: app.port.website_has_tls,
                domain: app.port.settings.website_domains.first().cloned(),
            }),
        version: env!("CARGO_PKG_VERSION"),
    }
}

/// Begins the session of a caller whose credentials were verified.
pub(super) fn begin(app: &App, request: &Parts, login: Login, caller: Caller) -> SessionReport {
    let person = caller.person.as_ref();
    tracing::info!(
        target: AUDIT,
        key = caller.name,
        person = person.map(|person| person.name.as_str()),
        subject = person.map(|person| person.subject.as_str()),
        address = %app.address_of(request),
        "console sign-in"
    );

    let token = app.sessions.lock().open(login.clone(), caller.account());
    SessionReport {
        token: Some(token),
        ..report(app, &login, caller)
    }
}

pub(super) async fn sign_in(State(app): State<Arc<App>>, request: Request) -> ApiResult<Response> {
    let (request, body) = request.into_parts();
    let SignIn {
        access_key_id,
        secret_access_key,
    } = read_sign_in(&request, body).await?;
    let login = Login {
        credentials: Credentials {
            access_key_id,
            secret_access_key: secret_access_key.into(),
        },
        temporary: None,
    };

    let caller = app.throttled(&request, check_secret(login.clone())).await?;
    Ok(json(&begin(&app, &request, login, caller)))
}

pub(super) async fn describe(State(app): State<Arc<App>>, request: Parts) -> ApiResult<Response> {
    let (login, caller) = app.session(&request).await?;
    Ok(json(&report(&app, &login, caller)))
}

pub(super) async fn sign_out(State(app): State<Arc<App>>, request: Parts) -> ApiResult<StatusCode> {
    // The key is not verified, so that signing out works without a quorum.
    let token = bearer(&request).map(hash);
    let sessions = &mut app.sessions.lock().0;
    let index = sessions
        .iter()
        .position(|session| Some(session.token) == token);
    sessions.remove(index.ok_or_else(ApiError::session_ended)?);
    Ok(StatusCode::NO_CONTENT)
}

#[cfg(test)]
mod tests {
    use hamster_node::config::credentials::random;

    use super::*;

    fn open(sessions: &mut Sessions, account: &str) -> String {
        let login = Login {
            credentials: random(),
            temporary: None,
        };
        sessions.open(login, account.to_owned())
    }

    #[test]
    fn many_sessions_of_one_key_displace_only_its_own() {
        let mut sessions = Sessions::default();
        let other = open(&mut sessions, "other");
        let own: Vec<String> = (0..=KEY_SESSIONS_MAX)
            .map(|_| open(&mut sessions, "greedy"))
            .collect();
        assert_eq!(
            [&other, &own[0], &own[1]].map(|token| sessions.find(token).is_some()),
            [true, false, true]
        );
    }

    #[test]
    fn at_the_limit_a_key_with_many_sessions_loses_one() {
        let mut sessions = Sessions::default();
        let modest = open(&mut sessions, "modest");
        for number in 0..SESSIONS_MAX {
            open(&mut sessions, &(number / KEY_SESSIONS_MAX).to_string());
        }
        assert!(sessions.find(&modest).is_some() && sessions.0.len() == SESSIONS_MAX);
    }

    #[test]
    fn a_ticket_works_once_and_is_no_session() {
        let mut sessions = Sessions::default();
        let token = open(&mut sessions, "key");
        let ticket = sessions
            .issue_ticket(&token, Target::Object("/bucket/key".to_owned()))
            .unwrap();
        assert!(sessions.find(&ticket).is_none() && sessions.redeem(&token).is_none());
        assert!(matches!(
            sessions.redeem(&ticket),
            Some((_, Target::Object(_)))
        ));
        assert!(sessions.redeem(&ticket).is_none());
    }
}
