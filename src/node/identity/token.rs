//! Join tokens: one line of text that lets one node join a cluster.
//!
//! A token holds the address of a member, and the keys that the joining node must find at that address. The cluster's
//! CA signs the token, so that outsiders cannot forge it. The issuing member signs it too, so that removing the member
//! revokes the token. Issued tokens are not stored. The text of a token is a prefix and a [record] in base64url.
//!
//! The Raft state machine checks that each token admits only one node, and that its issuer is still a member.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use engine::io::unix_ms;
use prost::Message;
use raft::state::generation::OLDEST_GENERATION;

use super::certificates::{Ca, verify};
use super::{Identity, new_id};
use crate::data_dir::record::{self, RecordType};
use crate::error::{Error, Result};

const PREFIX: &str = "hamster-join-";
const TOKEN_RECORD: RecordType = RecordType {
    tag: *b"join",
    version: 1,
};

/// The contents of a token. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Token {
    /// The address to send the join request to: `HOST:PORT`.
    #[prost(string, tag = "1")]
    pub address: String,
    /// The cluster's id.
    #[prost(bytes = "vec", tag = "2")]
    pub cluster: Vec<u8>,
    /// The SHA-256 of the CA certificate.
    #[prost(bytes = "vec", tag = "3")]
    pub ca_fingerprint: Vec<u8>,
    /// The token's own id.
    #[prost(bytes = "vec", tag = "4")]
    pub id: Vec<u8>,
    /// When it expires, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub expires_unix_ms: u64,
    /// The public key of the issuing member.
    #[prost(bytes = "vec", tag = "6")]
    pub issuer: Vec<u8>,
    /// The issuer's [`super::NodeRecord::timeline`].
    #[prost(fixed64, tag = "7")]
    pub timeline: u64,
    /// A generation that the cluster is known to have reached. It is 0 in tokens from version 0.3 and earlier.
    #[prost(uint32, tag = "8")]
    pub generation_min: u32,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct SignedToken {
    /// A [`Token`].
    #[prost(bytes = "vec", tag = "1")]
    token: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    signature: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    issuer_signature: Vec<u8>,
}

impl Token {
    /// The maximum lifetime of a token.
    pub const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

    /// Issues a token that is valid for `ttl`, and returns its text.
    pub fn issue(issuer: &Identity, address: String, ttl: Duration) -> Result<String> {
        let ca = issuer.ca.as_ref().ok_or_else(|| {
            Error::refused(
                "this node has no identity/ca.key: make the token at another member, or \
                 run `hamster rotate-ca`",
            )
        })?;

        let token = Token {
            address,
            cluster: issuer.record.cluster.clone(),
            issuer: issuer.public_key()?,
            ca_fingerprint: ca.fingerprint.to_vec(),
            timeline: issuer.record.timeline,
            generation_min: OLDEST_GENERATION,
            id: new_id(),
            expires_unix_ms: unix_ms() + ttl.as_millis() as u64,
        };

        let token = token.encode_to_vec();
        let text = signed_text(&token);
        let signed = SignedToken {
            signature: ca.sign(&text)?,
            issuer_signature: issuer.sign(&text)?,
            token,
        };

        let record = record::encode(TOKEN_RECORD, &signed);
        Ok(format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(record)))
    }

    /// Parses a token without verifying its signatures.
    pub fn parse(text: &str) -> Result<Token> {
        SignedToken::parse(text).and_then(|signed| signed.token())
    }

    /// Parses a token, and verifies the signatures of this CA and of the token's issuer.
    pub fn verify(text: &str, ca: &Ca) -> Result<Token> {
        let signed = SignedToken::parse(text)?;
        if !ca.has_signed(&signed_text(&signed.token), &signed.signature) {
            return Err(Error::refused(
                "the token belongs to another cluster, or is older than `hamster rotate-ca`: make \
                 one with `hamster token` in this cluster",
            ));
        }

        let token = signed.token()?;
        if !verify(
            &token.issuer,
            &signed_text(&signed.token),
            &signed.issuer_signature,
        ) {
            return Err(Error::refused(
                "the token's signature is invalid: make another with `hamster token`",
            ));
        }

        Ok(token)
    }
}

impl SignedToken {
    fn parse(text: &str) -> Result<SignedToken> {
        let text = text.trim().strip_prefix(PREFIX);
        let record = text
            .and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(text).ok())
            .ok_or_else(invalid_token)?;
        record::decode(TOKEN_RECORD, &record, Path::new("")).map_err(|_| invalid_token())
    }

    fn token(&self) -> Result<Token> {
        Token::decode(self.token.as_slice()).map_err(|_| invalid_token())
    }
}

/// Returns the bytes to sign. The prefix separates them from certificates, which the CA also signs.
fn signed_text(token: &[u8]) -> Vec<u8> {
    [PREFIX.as_bytes(), token].concat()
}

fn invalid_token() -> Error {
    Error::usage("invalid or incomplete token: give the whole line that `hamster token` printed")
}
