//! Verifies OpenID Connect ID tokens (OpenID Connect Core 1.0, 3.1.3.7) with `jsonwebtoken`, on the
//! signature algorithms of `ring`.
//!
//! Only public-key algorithms are accepted, so a token cannot turn the issuer's public key into an
//! HMAC secret.

use std::fmt;

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use jsonwebtoken::{
    Algorithm, AlgorithmFamily, DecodingKey, DecodingKeyKind, Validation, signature,
};
use raft::state::record::WebIdentity;
use ring::signature::{
    self as algorithms, RsaParameters, RsaPublicKeyComponents, UnparsedPublicKey,
    VerificationAlgorithm,
};
use serde::Deserialize;

use crate::error::{Code, S3Error, S3Result};
use crate::iam::pattern::matches_wildcard;

/// The maximum number of keys in a key set.
const KEYS_MAX: usize = 32;
/// The maximum length of a subject, bytes (OpenID Connect Core 1.0, 2).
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
        // Some issuers write a leading zero, which ring refuses.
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
#[derive(Debug)]
pub enum KeySetError {
    /// The text is not a key set.
    Malformed(serde_json::Error),
    /// The set has no public signature key, or too many. Holds their number.
    KeyCount(usize),
}

impl fmt::Display for KeySetError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySetError::Malformed(error) => write!(f, "it is not a JSON Web Key Set: {error}"),
            KeySetError::KeyCount(count) => write!(
                f,
                "it has {count} public signature keys, but must have 1 to {KEYS_MAX}"
            ),
        }
    }
}

impl std::error::Error for KeySetError {}

#[derive(Deserialize)]
struct Claims {
    /// Requires the issuer to be one string. The library would also accept a list.
    #[allow(dead_code)]
    iss: String,
    sub: String,
    exp: f64,
    nbf: Option<f64>,
}

/// Returns the public signature keys of a JSON Web Key Set. Others are left out.
fn public_keys(jwks: &str) -> Result<Vec<(Jwk, DecodingKey)>, KeySetError> {
    #[derive(Deserialize)]
    struct Set {
        keys: Vec<serde_json::Value>,
    }
    let set: Set = serde_json::from_str(jwks).map_err(KeySetError::Malformed)?;
    Ok(set.keys.into_iter().filter_map(public_key).collect())
}

/// Parses one key of a set; `None` unless it is a public key for signatures.
fn public_key(json: serde_json::Value) -> Option<(Jwk, DecodingKey)> {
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
/// `jwks` is not a key set, or has no public signature keys, or has too many.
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

/// Verifies a token against a role's trust, and returns its subject.
///
/// # Errors
/// The token is invalid, expired or for another issuer or audience, or the role does not accept its
/// subject.
pub fn verify(trust: &WebIdentity, token: &str, now_ms: u64) -> S3Result<String> {
    // Installing fails only if the provider is installed already.
    let _ = PROVIDER.install_default();

    let header = jsonwebtoken::decode_header(token).map_err(invalid)?;
    let mut validation = Validation::new(header.alg);
    // The library would read the system's clock.
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
    validation.set_issuer(&[&trust.issuer]);
    validation.set_audience(&[&trust.audience]);
    let mut claims = Err(invalid(
        "its key id (kid) matches none of the issuer's known keys",
    ));
    for (jwk, key) in public_keys(&trust.jwks).map_err(invalid)? {
        if claims.is_err() && (header.kid.is_none() || header.kid == jwk.common.key_id) {
            claims = jsonwebtoken::decode::<Claims>(token, &key, &validation).map_err(invalid);
        }
    }
    let Claims { sub, exp, nbf, .. } = claims?.claims;
    let now_s = now_ms as f64 / 1000.0;
    if exp + LEEWAY_S < now_s {
        return Err(Code::ExpiredTokenException.into());
    }
    if nbf.is_some_and(|nbf| nbf > now_s + LEEWAY_S) {
        return Err(invalid("its not-before time (nbf) is in the future"));
    }
    let mut patterns = trust.subjects.iter();
    let is_accepted = (1..=SUBJECT_BYTES_MAX).contains(&sub.len())
        && patterns.any(|pattern| matches_wildcard(pattern, &sub));
    if !is_accepted {
        return Err(
            Code::AccessDenied.with(format!("The role does not accept the subject \"{sub}\"."))
        );
    }
    Ok(sub)
}

fn invalid(why: impl fmt::Display) -> S3Error {
    Code::InvalidIdentityToken.with(format!("The web identity token is not valid: {why}."))
}
