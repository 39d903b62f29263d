//! Tokens: what a node needs to join a cluster, as one line of text.
//!
//! A token says where to ask and whom to trust there. It is signed by the cluster's CA, which keeps strangers out, and by the
//! member that made it, with whose removal it ends. No list of tokens is kept. The text is a prefix and a [record] in base64url.
//! Left to apply: that each token admits one node, and that its issuer is still a member.

use std::path::Path;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use engine::io::unix_ms;
use prost::Message;

use super::certificates::{Authority, verify};
use super::{Identity, new_id};
use crate::data_dir::record::{self, Kind};
use crate::error::{Error, Result};

const PREFIX: &str = "hamster-join-";
const TOKEN_RECORD: Kind = Kind { tag: *b"join", version: 1 };

/// What a token says. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Token {
    /// Where to ask: `HOST:PORT`.
    #[prost(string, tag = "1")]
    pub address: String,
    /// The cluster's id.
    #[prost(bytes = "vec", tag = "2")]
    pub cluster: Vec<u8>,
    /// The SHA-256 of the certificate of the cluster's authority.
    #[prost(bytes = "vec", tag = "3")]
    pub authority: Vec<u8>,
    /// The token's own id.
    #[prost(bytes = "vec", tag = "4")]
    pub id: Vec<u8>,
    /// When it expires, milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub expires_unix_ms: u64,
    /// The public key of the member that made it.
    #[prost(bytes = "vec", tag = "6")]
    pub issuer: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, prost::Message)]
struct Signed {
    /// A [`Token`].
    #[prost(bytes = "vec", tag = "1")]
    token: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    signature: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    issuer_signature: Vec<u8>,
}

impl Token {
    /// The longest time for which a token is valid.
    pub const TTL_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

    /// Makes the text of a token that is valid for `ttl`.
    pub fn issue(issuer: &Identity, address: String, ttl: Duration) -> Result<String> {
        let authority = issuer.authority.as_ref().ok_or_else(|| {
            Error::refused("this node has no identity/ca.key: copy that file from another member and restart, or make the token there")
        })?;
        let token = Token {
            address,
            cluster: issuer.record.cluster.clone(),
            issuer: issuer.public_key()?,
            authority: authority.fingerprint.to_vec(),
            id: new_id(),
            expires_unix_ms: unix_ms() + ttl.as_millis() as u64,
        };
        let token = token.encode_to_vec();
        let text = signed_text(&token);
        let signed =
            Signed { signature: authority.sign(&text)?, issuer_signature: issuer.sign(&text)?, token };
        let record = record::encode(TOKEN_RECORD, &signed);
        Ok(format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(record)))
    }

    /// Reads a token, whoever made it.
    pub fn read(text: &str) -> Result<Token> {
        Signed::read(text).and_then(|signed| signed.token())
    }

    /// Reads a token that this authority has made.
    pub fn verify(text: &str, authority: &Authority) -> Result<Token> {
        let signed = Signed::read(text)?;
        if !authority.has_signed(&signed_text(&signed.token), &signed.signature) {
            return Err(Error::refused(
                "this token is of another cluster: make one with `hamster token` here",
            ));
        }
        let token = signed.token()?;
        if !verify(&token.issuer, &signed_text(&signed.token), &signed.issuer_signature) {
            return Err(Error::refused("no member has signed this token: make another with `hamster token`"));
        }
        Ok(token)
    }
}

impl Signed {
    fn read(text: &str) -> Result<Signed> {
        let text = text.trim().strip_prefix(PREFIX);
        let record = text.and_then(|text| BASE64_URL_SAFE_NO_PAD.decode(text).ok()).ok_or_else(unreadable)?;
        record::decode(TOKEN_RECORD, &record, Path::new("")).map_err(|_| unreadable())
    }

    fn token(&self) -> Result<Token> {
        Token::decode(self.token.as_slice()).map_err(|_| unreadable())
    }
}

/// The authority also signs certificates; none of them begins like this.
fn signed_text(token: &[u8]) -> Vec<u8> {
    [PREFIX.as_bytes(), token].concat()
}

fn unreadable() -> Error {
    Error::usage("this is no token, or only a part of one: give the whole line that `hamster token` printed")
}
