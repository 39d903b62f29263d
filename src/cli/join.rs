//! `hamster join`: makes a new node a member of a cluster.

use std::net::SocketAddr;
use std::path::PathBuf;

use super::init::Labels;
use super::{Out, print_line};
use crate::cluster::join_client;
use crate::config::{self, parse_address};
use crate::data_dir::DataDir;
use crate::data_dir::files::{self, Secrecy};
use crate::error::{Error, Result};
use crate::identity::Token;

/// The sources of a join token.
#[derive(clap::Args)]
pub struct TokenFlags {
    /// Token that `hamster token` printed at a member [env: HAMSTER_TOKEN]
    #[arg(long, value_name = "TOKEN", help_heading = "Joining")]
    token: Option<String>,
    /// Read the token from a file, which keeps it out of the process list [env: HAMSTER_TOKEN_FILE]
    #[arg(long, value_name = "FILE", conflicts_with = "token", help_heading = "Joining")]
    token_file: Option<PathBuf>,
}

impl TokenFlags {
    /// Reads the token from the flags, or else from the environment.
    pub fn read(&self) -> Result<Option<String>> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => return Ok(Some(token.clone())),
            (None, Some(path)) => Some(files::read_secret_text(path, Secrecy::Public)?),
            (None, None) => crate::config::credentials::variable_or_file(
                &super::environment::environment,
                "HAMSTER_TOKEN",
            )?,
        };
        Ok(token.map(|token| token.trim().to_owned()))
    }
}

/// The flags that `join` and `serve` use to join a cluster.
#[derive(clap::Args)]
pub struct JoinFlags {
    #[command(flatten)]
    pub token: TokenFlags,
    /// Name, number or id of a permanently lost member that the new node replaces
    #[arg(long, value_name = "NODE", help_heading = "Joining")]
    pub replaces: Option<String>,
    /// With --replaces: go ahead even if objects will be lost
    #[arg(long, requires = "replaces", help_heading = "Joining")]
    pub force: bool,
}

/// The flags of `join`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory to create
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Address of the cluster port, for traffic between nodes
    #[arg(long, value_name = "IP:PORT", default_value_t = config::LISTEN_ADDRESS, value_parser = parse_address)]
    listen: SocketAddr,
    /// Host name or address that other nodes connect to [default: --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = config::parse_host_port)]
    advertise: Option<String>,
    #[command(flatten)]
    join: JoinFlags,
    #[command(flatten)]
    labels: Labels,
}

/// Joins and prints what to do next.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let record = flags.labels.record(flags.listen, flags.advertise.as_deref())?;
    // Validate the token before taking the lock, which would create the directory.
    let token = flags.join.token.read()?.ok_or_else(|| {
        Error::usage("join needs a token: give --token or --token-file, or set HAMSTER_TOKEN")
    })?;
    Token::parse(&token)?;
    let data = DataDir::lock(&flags.data_dir)?;
    let record = join_client::join(&data, &token, &record, flags.join.replaces.as_deref(), flags.join.force)?;
    print_line(out, format_args!("cluster {} ({})", record.cluster_id(), record.cluster_name))?;
    print_line(
        out,
        format_args!("node    {} ({}), number {}", record.node_id(), record.node_name, record.number()),
    )?;
    print_line(out, format_args!("next    hamster serve --data-dir {}", flags.data_dir.display()))
}
