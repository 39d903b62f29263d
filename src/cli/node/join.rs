//! `hamster join`: makes a new node a member of a cluster.

use std::net::SocketAddr;
use std::path::PathBuf;

use hamster_node::cluster::join_client;
use hamster_node::cluster::join_client::Replaces;
use hamster_node::config::parse_address;
use hamster_node::data_dir::files::Secrecy;
use hamster_node::data_dir::{DataDir, drives, files, user};
use hamster_node::error::{Error, Result};
use hamster_node::identity::{NodeRecord, Token};
use hamster_node::recovery;
use hamster_node::{config, data_dir, identity};

use super::init::Labels;
use super::master_keys::KeyFlags;
use crate::cli::{Out, how_to_start, print_line};

/// The sources of a join token.
#[derive(clap::Args)]
pub struct TokenFlags {
    /// Token from `hamster token` [env: HAMSTER_TOKEN]
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// Read the token from a file, which keeps it out of the process list [env: HAMSTER_TOKEN_FILE]
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl TokenFlags {
    /// Reads the token from the flags, or else from the environment.
    pub fn read(&self) -> Result<Option<String>> {
        let token = match (&self.token, &self.token_file) {
            (Some(token), _) => return Ok(Some(token.clone())),
            (None, Some(path)) => Some(files::read_secret_text(path, Secrecy::Public)?),
            (None, None) => hamster_node::config::credentials::variable_or_file(
                &crate::cli::environment::environment,
                "HAMSTER_TOKEN",
            )?,
        };
        Ok(token.map(|token| token.trim().to_owned()))
    }
}

/// The flags that `join` and `serve` use to join a cluster.
#[derive(clap::Args)]
#[command(next_help_heading = "Joining")]
pub struct JoinFlags {
    #[command(flatten)]
    pub token: TokenFlags,
    /// Name, number or id of a permanently lost member that the new node replaces; with --peer, only the id is accepted
    #[arg(long, value_name = "NODE")]
    pub replaces: Option<String>,
    /// With --replaces or --readmit: proceed even if objects will be lost
    #[arg(long)]
    pub force: bool,
}

impl JoinFlags {
    /// Rejects a `--force` that would have no effect.
    pub fn check_force(&self) -> Result<()> {
        if self.force && self.replaces.is_none() {
            return Err(Error::usage(
                "--force needs --replaces, or `hamster join --readmit`",
            ));
        }
        Ok(())
    }

    /// The member that the new node replaces.
    pub fn replaces(&self) -> Replaces<'_> {
        match &self.replaces {
            Some(node) => Replaces::Member {
                node,
                force: self.force,
            },
            None => Replaces::Nobody,
        }
    }

    /// The member that a node with `--peer` replaces, provided that the member has the node's name or address. Fails if
    /// `--replaces` is not a node id.
    pub fn replaces_former_self(&self) -> Result<Replaces<'static>> {
        let Some(text) = &self.replaces else {
            return Ok(Replaces::FormerSelf {
                id: None,
                force: false,
            });
        };
        let Ok(id) = text.parse() else {
            return Err(Error::usage(format!(
                "--replaces {text} is not a node id. With --peer, a name or number could later \
                 match a healthy member, so give the member's id from the waiting node's log"
            )));
        };
        Ok(Replaces::FormerSelf {
            id: Some(id),
            force: self.force,
        })
    }
}

/// The flags of `join`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory to create
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Address of the cluster port [default: 127.0.0.1:7946; with --readmit, the node's previous address]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// Address that other nodes connect to [default: --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = config::parse_host_port)]
    advertise: Option<String>,
    #[command(flatten)]
    join: JoinFlags,
    /// Rejoin as the same member and keep its shards; its old log and metadata are moved to replaced/
    #[arg(long, conflicts_with = "replaces", help_heading = "Joining")]
    readmit: bool,
    /// With --readmit: surviving drive of a node whose data directory is lost; repeatable
    #[arg(long, value_name = "DIR", help_heading = "Joining")]
    drive: Vec<PathBuf>,
    #[command(flatten)]
    labels: Labels,
    #[command(flatten)]
    keys: KeyFlags,
}

/// Joins and prints what to do next.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    let record = flags.labels.record(
        flags.listen.unwrap_or(config::LISTEN_ADDRESS),
        flags.advertise.as_deref(),
    )?;

    // Validate the token before taking the lock, which would create the directory.
    let token = flags.join.token.read()?.ok_or_else(|| {
        Error::usage("join needs a token: give --token or --token-file, or set HAMSTER_TOKEN")
    })?;
    Token::parse(&token)?;
    if !flags.readmit {
        flags.join.check_force()?;
    }

    user::become_owner(&flags.data_dir, &flags.drive)?;
    let record = if flags.readmit {
        readmit(flags, &token, record, out)?
    } else {
        join_client::join(
            &DataDir::lock(&flags.data_dir)?,
            &token,
            &record,
            flags.join.replaces(),
        )?
    };

    print_line(
        out,
        format_args!("cluster {} ({})", record.cluster_id(), record.cluster_name),
    )?;
    print_line(
        out,
        format_args!(
            "node    {} ({}), number {}",
            record.node_id(),
            record.node_name,
            record.number()
        ),
    )?;
    print_line(
        out,
        format_args!("next    {}", how_to_start(&flags.data_dir)),
    )
}

/// Rejoins as the member that this node was. Returns its record.
///
/// Unless `--force` is given, the node reports its metadata's last log entry, so that the cluster can refuse a
/// readmission that would discard writes. A *timeline* is the Raft log since a recovery or a restore.
fn readmit(flags: &Flags, token: &str, new_record: NodeRecord, out: Out<'_>) -> Result<NodeRecord> {
    let mut record = readmitted_record(flags, new_record)?;
    let data = DataDir::lock(&flags.data_dir)?;

    let mut position = None;
    if !flags.join.force {
        match recovery::local_metadata(&data, &flags.drive, &flags.keys.sources())? {
            Some(local) if local.has_two_timelines => {
                return Err(Error::refused(
                    "cannot readmit this node, because its disks hold two timelines: compare them with `hamster \
                     recover`, or add --force to discard the writes that the cluster does not have",
                ));
            }
            Some(local) => {
                // The cluster compares the position only if this timeline differs from the cluster's.
                record.timeline = local.timeline;
                position = Some(local.position);
            }
            None => print_line(
                out,
                format_args!(
                    "this node has no readable metadata: it will fetch the cluster's metadata, \
                     and keep its shards"
                ),
            )?,
        }
    }

    let record = join_client::readmit(&data, token, &record, &flags.drive, position)?;
    for (number, path) in data.unclaimed_drives() {
        let path = path.display();
        print_line(
            out,
            format_args!(
                "drive {number} ({path}) was not given with --drive, so it counts as missing: if \
                 it has survived, repeat this command with a new token and --drive {path}"
            ),
        )?;
    }
    Ok(record)
}

/// Returns the record of the member to readmit. The record comes from the node's identity. If the identity is lost, it
/// is `new_record` with the node id found on the drives.
fn readmitted_record(flags: &Flags, new_record: NodeRecord) -> Result<NodeRecord> {
    let Some(identity) = identity::salvage(&flags.data_dir)? else {
        let node = drives::owner(&flags.drive)?.ok_or_else(|| {
            Error::refused(format!(
                "{} holds no identity: pass the node's surviving drives with --drive. If the node \
                 had no separate drives, use an empty --data-dir and --replaces instead of \
                 --readmit",
                flags.data_dir.display()
            ))
        })?;
        return Ok(NodeRecord { node, ..new_record });
    };

    let old_record = identity.record;
    let listen = flags
        .listen
        .or(data_dir::addresses(&flags.data_dir)?.map(|addresses| addresses.listen));
    Ok(NodeRecord {
        listen: listen.unwrap_or(old_record.listen_address()).to_string(),
        advertise: flags.advertise.clone().unwrap_or(old_record.advertise),
        ..old_record
    })
}
