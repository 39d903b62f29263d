//! Issues join tokens at a running node. `hamster token` also works without a running node: it
//! signs with the keys in the data directory.

use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::cluster::{ErrorCode, RpcResult};
use crate::config::parse_host_port;
use crate::identity::Token;

/// The request of [`super::api::CreateToken`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct TokenRequest {
    /// The token's lifetime, milliseconds; at most 720 hours.
    pub ttl_ms: u64,
    /// The `HOST:PORT` at which the new node reaches this member; by default its advertised
    /// address.
    pub address: Option<String>,
}

/// The response of [`super::api::CreateToken`].
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(!default)]
pub struct TokenReport {
    /// The token, which is a secret.
    pub token: String,
    /// The address in the token.
    pub address: String,
}

pub(super) async fn create(
    admin: &Admin,
    TokenRequest { ttl_ms, address }: TokenRequest,
) -> RpcResult<TokenReport> {
    let ttl = Duration::from_millis(ttl_ms);
    if ttl.is_zero() || ttl > Token::TTL_MAX {
        return Err(ErrorCode::InvalidRequest.with(format!(
            "ttl_ms {ttl_ms} is out of range: a token's lifetime must be 1 millisecond to 720 \
             hours"
        )));
    }

    admin.wait_for_start().await?;
    let address = match address {
        Some(text) => parse_host_port(&text).map_err(|why| ErrorCode::InvalidRequest.with(why))?,
        None => admin.own_member()?.record.address,
    };

    let token = Token::issue(&admin.secrets.cluster_keys.identity(), address.clone(), ttl);
    Ok(TokenReport {
        token: token.map_err(|error| ErrorCode::FailedPrecondition.with(error.to_string()))?,
        address,
    })
}
