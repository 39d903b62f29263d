//! `hamster token`: issues a token that lets one node join. It works while the local node is
//! stopped.

use std::net::SocketAddr;
use std::time::Duration;

use hamster_node::admin::api::{CreateToken, TokenReport, TokenRequest};
use hamster_node::cluster::client::dial_address;
use hamster_node::error::{Result, note};
use hamster_node::identity::Token;
use hamster_node::text::duration;
use hamster_node::{config, data_dir, identity};

use crate::cli::remote::Connection;
use crate::cli::values::parse_duration;
use crate::cli::{Out, print_line};

/// The flags of `token`.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    connection: Connection,
    /// Lifetime of the token, such as 30m; at most 30d
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_ttl)]
    ttl: Duration,
    /// Address at which the new node reaches this member [default: the member's advertised address]
    #[arg(long, value_name = "HOST:PORT", value_parser = config::parse_host_port)]
    address: Option<String>,
}

/// Prints the token.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let TokenReport { token, address } = match flags.connection.endpoint {
        Some(_) => {
            let request = TokenRequest {
                ttl_ms: flags.ttl.as_millis() as u64,
                address: flags.address.clone(),
            };
            flags.connection.call::<CreateToken>(&request)?
        }
        None => issue(flags)?,
    };

    let is_loopback = address
        .parse()
        .is_ok_and(|address: SocketAddr| address.ip().is_loopback());
    if is_loopback && flags.address.is_none() {
        note(format_args!(
            "other machines cannot connect to {address}: to join from them, give --address \
             HOST:PORT, or run `hamster serve` with --listen or --advertise"
        ));
    }

    print_line(out, format_args!("{token}"))
}

/// Issues a token with the key in the data directory.
fn issue(flags: &Flags) -> Result<TokenReport> {
    let identity = identity::load(&flags.connection.data_dir)?;
    // Check the directory's generation first, because the token vouches for it.
    data_dir::check_generation(&flags.connection.data_dir)?;

    let address = match &flags.address {
        Some(address) => address.clone(),
        None => {
            let listen =
                data_dir::addresses(&flags.connection.data_dir)?.map(|addresses| addresses.listen);
            let address = identity
                .record
                .advertised(listen.unwrap_or(identity.record.listen_address()));
            match address.parse() {
                Ok(numeric) => dial_address(numeric).to_string(),
                Err(_) => address,
            }
        }
    };

    Ok(TokenReport {
        token: Token::issue(&identity, address.clone(), flags.ttl)?,
        address,
    })
}

fn parse_ttl(text: &str) -> std::result::Result<Duration, String> {
    let ttl = parse_duration(text)?;
    if ttl.is_zero() || ttl > Token::TTL_MAX {
        let longest = duration(Token::TTL_MAX);
        return Err(format!("expected a duration from 1s to {longest}"));
    }
    Ok(ttl)
}
