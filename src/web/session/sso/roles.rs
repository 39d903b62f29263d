//! Finds the roles that a person may use, and issues temporary credentials for one of them. Runs on core 0.

use std::sync::Arc;

use engine::io::{unix_ms, yield_if_needed};
use hamster_node::config::credentials::Credentials;
use hamster_node::text::quoted;
use raft::state::record::{KeyRecord, WebIdentity};
use s3::auth::identities::SessionToken;
use s3::auth::web_identity::{self, Claims};

use crate::web::error::{ApiError, ApiResult};
use crate::web::gateway::Backend;
use crate::web::session::{Login, SESSION_LIFETIME, Temporary};

/// A person whom the provider has identified.
pub(super) struct Identified {
    /// The console's issuer and audience, and the keys that the issuer had at the sign-in.
    pub(super) provider: WebIdentity,
    pub(super) id_token: String,
    /// When the token was verified, in milliseconds since 1970.
    pub(super) verified_ms: u64,
    pub(super) claims: Claims,
}

/// The result of [`assume`].
pub(super) enum Assumed {
    Role(Login),
    /// The person must choose among the roles with these names.
    Undecided(Vec<String>),
}

impl Identified {
    fn may_use(&self, key: &KeyRecord) -> bool {
        let Some(trust) = &key.web_identity else {
            return false;
        };

        let is_active = !key.is_disabled && key.expires_ms.is_none_or(|ms| ms > unix_ms());
        // The issuer and the claims are checked here only to avoid verifying a signature needlessly.
        if !is_active || trust.issuer != self.provider.issuer || !self.claims.meet(trust) {
            return false;
        }

        // If the operator has configured the issuer's keys, trust only those. Otherwise use the keys that were just
        // fetched.
        let mut trust = trust.clone();
        if !trust.is_static {
            trust.jwks.clone_from(&self.provider.jwks);
        }
        web_identity::verify(&trust, &self.id_token, self.verified_ms).is_ok()
    }
}

/// Issues credentials for the `chosen` role, or else for the person's only role.
pub(super) async fn assume(
    backend: &Backend,
    person: &Identified,
    chosen: Option<String>,
) -> ApiResult<Assumed> {
    let metadata = &backend.admin.metadata;
    metadata.read_barrier().await.map_err(|error| {
        ApiError::unavailable(format!(
            "cannot look up your roles ({error}): without a quorum, only the root credentials work"
        ))
    })?;

    let mut roles: Vec<Arc<KeyRecord>> = Vec::new();
    for key in metadata.keys().all() {
        if chosen.as_ref().is_none_or(|name| *name == key.name) && person.may_use(&key) {
            roles.push(key);
        }
        yield_if_needed().await;
    }

    let role = match &roles[..] {
        [] => {
            return Err(ApiError::denied(format!(
                "no role accepts {} (subject {}): ask a Hamster administrator to give you a role",
                quoted(person.claims.person().name(person.claims.subject())),
                quoted(person.claims.subject())
            )));
        }
        [role] => role,
        _ => {
            return Ok(Assumed::Undecided(
                roles.iter().map(|role| role.name.clone()).collect(),
            ));
        }
    };

    let now_ms = unix_ms();
    let token = SessionToken {
        subject: Some(person.claims.subject().to_owned()),
        person: Some(person.claims.person()),
        ..SessionToken::new(
            &role.pairs[0].access_key_id,
            "console",
            now_ms,
            SESSION_LIFETIME.as_secs(),
        )
    };
    let issued = backend
        .verifier()?
        .borrow_mut()
        .identities
        .begin_session(&token);
    let (signer, text) = issued.map_err(|error| {
        ApiError::unavailable(format!(
            "cannot use the role {}: {}",
            role.name,
            error.message()
        ))
    })?;

    let identity = signer.principal.identity();
    Ok(Assumed::Role(Login {
        credentials: Credentials {
            access_key_id: token.access_key_id,
            secret_access_key: String::from_utf8_lossy(signer.secret.expose())
                .into_owned()
                .into(),
        },
        temporary: Some(Temporary {
            token: text,
            expires_ms: identity
                .and_then(|identity| identity.expires_ms)
                .unwrap_or(token.expires_ms),
        }),
    }))
}
