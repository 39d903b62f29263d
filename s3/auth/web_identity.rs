//! Verifies OpenID Connect ID tokens (OpenID Connect Core 1.0, 3.1.3.7) with `jsonwebtoken`, on the
//! signature algorithms of `ring`.
//!
//! Only public-key algorithms are accepted, so a token cannot turn the issuer's public key into an
//! HMAC secret.

use std::collections::BTreeSet;
use std::fmt;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation, signature,
};
use raft::state::record::{ClaimRule, WebIdentity};
use ring::signature::{
    self as algorithms, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
    VerificationAlgorithm,
};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::error::{Code, S3Error, S3Result};
use crate::iam::context::VALUE_BYTES_MAX;
use crate::iam::pattern::matches_wildcard;
use crate::iam::person::Person;

/// The maximum number of keys in a key set.
const KEYS_MAX: usize = 32;
/// The maximum length of a subject, in bytes (OpenID Connect Core 1.0, 2).
const SUBJECT_BYTES_MAX: usize = 255;
/// The tolerated skew between the clocks of the issuer and of this node, in seconds.
const LEEWAY_S: f64 = 60.0;

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::InvalidAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        Ok(Box::new(RingVerifier {
            algorithm: *algorithm,
            key: key.clone(),
        }))
    },
    key_utils: KeyUtils::new_unimplemented(),
};

/// Verifies the signatures of one key with `ring`.
struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl RingVerifier {
    fn verify_rsa(&self, parameters: &RsaParameters, message: &[u8], signature: &[u8]) -> bool {
        let DecodingKeyKind::RsaModulusExponent { n, e } = self.key.kind() else {
            return false;
        };
        // Some issuers write the modulus with a leading zero, which ring rejects.
        let n = n.strip_prefix(&[0]).unwrap_or(n);
        let key = RsaPublicKeyComponents { n, e: &e[..] };
        key.verify(parameters, message, signature).is_ok()
    }

    fn verify_curve(
        &self,
        algorithm: &'static dyn VerificationAlgorithm,
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let Ok(bytes) = self.key.try_get_as_bytes() else {
            return false;
        };
        let key = UnparsedPublicKey::new(algorithm, bytes);
        key.verify(message, signature).is_ok()
    }
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl signature::Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), signature::Error> {
        let rsa = |parameters| self.verify_rsa(parameters, message, signature);
        let curve = |algorithm| self.verify_curve(algorithm, message, signature);
        let is_valid = match self.algorithm {
            Algorithm::RS256 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&algorithms::RSA_PSS_2048_8192_SHA256),
            Algorithm::ES256 => curve(&algorithms::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&algorithms::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&algorithms::ED25519),
            _ => false,
        };
        if is_valid {
            Ok(())
        } else {
            Err(signature::Error::new())
        }
    }
}

/// Why a JSON Web Key Set cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// The text is not a key set.
    #[error("it is not a JSON Web Key Set: {0}")]
    Malformed(serde_json::Error),
    /// The set has no public signature key, or too many. The field is the number that it has.
    #[error("it has {0} public signature keys, but must have 1 to {KEYS_MAX}")]
    KeyCount(usize),
}

/// The claims of a verified token.
#[derive(Deserialize)]
pub struct Claims {
    /// This field exists only to require that the issuer is a single string. The library would also accept a list.
    #[allow(dead_code)]
    iss: String,
    sub: String,
    exp: f64,
    nbf: Option<f64>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// Returns the public signature keys of a JSON Web Key Set, and ignores its other keys.
fn public_keys(jwks: &str) -> Result<Vec<(Jwk, DecodingKey)>, KeySetError> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<Value>,
    }
    let set: Set = serde_json::from_str(jwks).map_err(KeySetError::Malformed)?;
    Ok(set.keys.into_iter().filter_map(public_key).collect())
}

/// Parses one key of a set; `None` unless it is a public key for signatures.
fn public_key(json: Value) -> Option<(Jwk, DecodingKey)> {
    let jwk: Jwk = serde_json::from_value(json).ok()?;
    let key = DecodingKey::from_jwk(&jwk).ok()?;
    let is_public = key.family() != AlgorithmFamily::Hmac;
    let is_for_signatures = matches!(
        jwk.common.public_key_use,
        None | Some(PublicKeyUse::Signature)
    );
    (is_public && is_for_signatures).then_some((jwk, key))
}

/// Returns a key set with only the public signature keys of `jwks`, in a stable order and without
/// their certificates.
///
/// # Errors
/// Fails if `jwks` is not a key set, or if it has no public signature keys or too many.
pub fn normalise_keys(jwks: &str) -> Result<String, KeySetError> {
    let mut keys: Vec<Jwk> = public_keys(jwks)?.into_iter().map(|(jwk, _)| jwk).collect();
    if !(1..=KEYS_MAX).contains(&keys.len()) {
        return Err(KeySetError::KeyCount(keys.len()));
    }

    for key in &mut keys {
        key.common.x509_chain = None;
    }
    keys.sort_by(|a, b| a.common.key_id.cmp(&b.common.key_id));
    Ok(serde_json::json!({ "keys": keys }).to_string())
}

/// Whether the key set `jwks` has every key of `other`. False if either is not a key set.
pub fn has_all_keys(jwks: &str, other: &str) -> bool {
    let (Ok(keys), Ok(wanted)) = (public_keys(jwks), public_keys(other)) else {
        return false;
    };
    wanted
        .iter()
        .all(|(wanted, _)| keys.iter().any(|(key, _)| key == wanted))
}

/// Decides whether the holder of a token may assume a role, for STS and for the console alike.
///
/// # Errors
/// Fails if [`Claims::verify`] fails, or if the role does not accept the token's subject or its other claims.
pub fn verify(trust: &WebIdentity, token: &str, now_ms: u64) -> S3Result<Claims> {
    let claims = Claims::verify(trust, token, now_ms)?;
    if !claims.meet(trust) {
        return Err(Code::AccessDenied.with(format!(
            "The role does not accept the subject \"{}\", or its claims.",
            claims.sub
        )));
    }
    Ok(claims)
}

impl Claims {
    /// Verifies a token against the issuer, the audience and the keys that a role trusts.
    ///
    /// # Errors
    /// Fails if the token is invalid, has expired, or is for another issuer, audience or application.
    pub fn verify(trust: &WebIdentity, token: &str, now_ms: u64) -> S3Result<Claims> {
        let token = token.trim();
        // Installing fails only if the provider is installed already.
        let _ = PROVIDER.install_default();

        let header = jsonwebtoken::decode_header(token).map_err(invalid)?;
        let mut validation = Validation::new(header.alg);
        // The times are checked below against `now_ms`, because the library would read the system clock.
        validation.validate_exp = false;
        validation.validate_nbf = false;
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.set_issuer(&[&trust.issuer]);
        validation.set_audience(&[&trust.audience]);

        // Try each key with the token's key id, or all keys if the token has no key id.
        let mut decoded = Err(invalid(
            "its key id (kid) matches none of the issuer's known keys",
        ));
        for (jwk, key) in public_keys(&trust.jwks).map_err(invalid)? {
            if decoded.is_err() && (header.kid.is_none() || header.kid == jwk.common.key_id) {
                decoded = jsonwebtoken::decode::<Claims>(token, &key, &validation).map_err(invalid);
            }
        }
        let claims = decoded?.claims;

        let now_s = now_ms as f64 / 1000.0;
        if claims.exp + LEEWAY_S < now_s {
            return Err(Code::ExpiredTokenException.into());
        }
        if claims.nbf.is_some_and(|nbf| nbf > now_s + LEEWAY_S) {
            return Err(invalid("its not-before time (nbf) is in the future"));
        }

        // The authorised party (`azp`) must be the audience, unless the role has its own rule for that claim.
        let has_azp_rule = trust.claims.iter().any(|rule| rule.name == "azp");
        let party = claims.others.get("azp").filter(|party| !party.is_null());
        if !has_azp_rule && party.is_some_and(|party| *party != *trust.audience) {
            return Err(invalid("it was issued to another application (azp)"));
        }
        Ok(claims)
    }

    /// The issuer's permanent id of the token's holder.
    pub fn subject(&self) -> &str {
        &self.sub
    }

    /// Returns a claim that is a string.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.others.get(name)?.as_str()
    }

    /// Returns the names of the token's holder.
    pub fn person(&self) -> Person {
        Person::new(
            self.text("email"),
            self.has_verified_email(),
            self.text("preferred_username"),
        )
    }

    /// Whether a role accepts the subject and the other claims.
    pub fn meet(&self, trust: &WebIdentity) -> bool {
        // A role without subject patterns accepts any subject, but only if it has rules for claims. A role with neither
        // accepts nobody.
        let has_subject = if trust.subjects.is_empty() {
            !trust.claims.is_empty()
        } else {
            trust
                .subjects
                .iter()
                .any(|pattern| matches_wildcard(pattern, &self.sub))
        };

        // Several rules for the same claim are alternatives: each claim must match at least one of its rules.
        let matched: BTreeSet<&str> = trust
            .claims
            .iter()
            .filter(|rule| self.matches(rule))
            .map(|rule| rule.name.as_str())
            .collect();

        (1..=SUBJECT_BYTES_MAX).contains(&self.sub.len())
            && has_subject
            && trust
                .claims
                .iter()
                .all(|rule| matched.contains(rule.name.as_str()))
    }

    /// Whether the issuer has verified the email address. Some issuers let people enter any address, and some write the
    /// flag as a string.
    fn has_verified_email(&self) -> bool {
        self.others
            .get("email_verified")
            .is_some_and(|flag| *flag == true || *flag == "true")
    }

    fn matches(&self, rule: &ClaimRule) -> bool {
        if rule.name == "sub" {
            return matches_wildcard(&rule.pattern, &self.sub);
        }
        if rule.name == "email" && !self.has_verified_email() {
            return false;
        }

        let values = match self.find(&rule.name) {
            Some(Value::Array(items)) => items.as_slice(),
            Some(value) => std::slice::from_ref(value),
            None => &[],
        };
        values.iter().any(|value| match value {
            Value::String(text) => {
                text.len() <= VALUE_BYTES_MAX && matches_wildcard(&rule.pattern, text)
            }
            Value::Bool(_) | Value::Number(_) => {
                matches_wildcard(&rule.pattern, &value.to_string())
            }
            Value::Null | Value::Array(_) | Value::Object(_) => false,
        })
    }

    /// Returns the claim with this name. If there is none, treats the name as a dotted path into nested claims. The
    /// whole name is tried first because it can be a URL, which contains dots.
    fn find(&self, name: &str) -> Option<&Value> {
        if let Some(value) = self.others.get(name) {
            return Some(value);
        }
        let (first, rest) = name.split_once('.')?;
        rest.split('.')
            .try_fold(self.others.get(first)?, |object, step| object.get(step))
    }
}

fn invalid(why: impl fmt::Display) -> S3Error {
    Code::InvalidIdentityToken.with(format!("The web identity token is not valid: {why}."))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn accepts(rules: &[(&str, &str)], mut claims: Value) -> bool {
        for (name, value) in [("iss", json!("i")), ("sub", json!("s")), ("exp", json!(1))] {
            claims[name] = value;
        }
        let rule = |(name, pattern): &(&str, &str)| ClaimRule {
            name: name.to_string(),
            pattern: pattern.to_string(),
        };
        let trust = WebIdentity {
            claims: rules.iter().map(rule).collect(),
            ..WebIdentity::default()
        };
        serde_json::from_value::<Claims>(claims)
            .unwrap()
            .meet(&trust)
    }

    #[test]
    fn a_role_needs_one_value_of_each_claim_that_it_names() {
        let rules = [
            ("groups", "ops"),
            ("groups", "dev-*"),
            ("org.staff", "true"),
        ];
        assert!(accepts(
            &rules,
            json!({"groups": ["x", "dev-a"], "org": {"staff": true}})
        ));
        assert!(accepts(
            &rules,
            json!({"groups": "ops", "org.staff": "true"})
        ));
        assert!(!accepts(&rules, json!({"groups": ["ops"]})));
        assert!(!accepts(
            &rules,
            json!({"groups": ["ops2", ["ops"]], "org": {"staff": true}})
        ));
        assert!(!accepts(&[("groups", "*")], json!({"groups": null})));
        assert!(
            !accepts(&[], json!({})),
            "a role without conditions accepts nobody"
        );
    }

    #[test]
    fn only_a_verified_address_selects_a_role() {
        let rules = [("email", "*@example.com")];
        assert!(accepts(
            &rules,
            json!({"email": "a@example.com", "email_verified": true})
        ));
        assert!(!accepts(
            &rules,
            json!({"email": "a@example.com", "email_verified": false})
        ));
        assert!(!accepts(&rules, json!({"email": "a@example.com"})));
    }
}
