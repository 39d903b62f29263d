//! `hamster join`: makes a new node a member of a cluster.

use super::init::Labels;
use super::{Out, say};
use crate::cluster::joining;
use crate::config::{self, parse_address};
use crate::data_dir::DataDir;
use crate::error::Result;
use crate::identity::Token;
use engine::ids::NodeId;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The flags of `join`.
#[derive(clap::Args)]
pub struct Flags {
    /// The token: what `hamster token` printed at a member
    #[arg(long, value_name = "TOKEN")]
    token: String,
    /// The data directory to create
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// The address of the cluster port
    #[arg(long, value_name = "IP:PORT", default_value_t = config::LISTEN_ADDRESS, value_parser = parse_address)]
    listen: SocketAddr,
    /// The address that other nodes dial, if it is not that of --listen
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    advertise: Option<SocketAddr>,
    #[command(flatten)]
    labels: Labels,
    /// The id of a member that is gone for good and whose place the node takes
    #[arg(long, value_name = "ID")]
    replaces: Option<NodeId>,
    /// With --replaces: replace the member even if objects are lost with it
    #[arg(long, requires = "replaces")]
    force: bool,
}

/// Joins and prints what to do next.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let record = flags.labels.record(flags.listen, flags.advertise)?;
    // Before taking the lock, which would create the directory.
    Token::read(&flags.token)?;
    let data = DataDir::lock(&flags.data_dir)?;
    let record = joining::join(&data, &flags.token, &record, flags.replaces, flags.force)?;
    say(out, format_args!("cluster {} ({})", record.cluster_id(), record.cluster_name))?;
    say(
        out,
        format_args!("node    {} ({}), number {}", record.node_id(), record.node_name, record.number()),
    )?;
    say(out, format_args!("next    hamster serve --data-dir {}", flags.data_dir.display()))
}
