//! `hamster init`: creates a one-node cluster.

use std::net::SocketAddr;
use std::path::PathBuf;

use hamster_node::config::{parse_address, parse_bytes};
use hamster_node::data_dir::{DataDir, user};
use hamster_node::error::Result;
use hamster_node::identity::NodeRecord;
use hamster_node::recovery::phase;
use hamster_node::{config, identity};

use crate::cli::{Out, how_to_start, print_line};

/// The flags of `init`.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory to create
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Address of the cluster port, for traffic between nodes
    #[arg(
        long,
        value_name = "IP:PORT",
        default_value_t = config::LISTEN_ADDRESS,
        value_parser = parse_address
    )]
    listen: SocketAddr,
    /// Address that other nodes connect to [default: --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = config::parse_host_port)]
    advertise: Option<String>,
    /// Display name of the cluster
    #[arg(long, value_name = "NAME", default_value = "hamster")]
    cluster: String,
    #[command(flatten)]
    labels: Labels,
}

/// The flags that describe a new node.
#[derive(clap::Args, Default, PartialEq, Eq)]
#[command(next_help_heading = "New node")]
pub struct Labels {
    /// Name of the node, unique in the cluster [default: the host name]
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Name of the physical machine, not an address; shards are spread across machines [default:
    /// the host name]
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Zone of the node, such as a rack; shards are spread across zones first [default: default]
    #[arg(long, value_name = "NAME")]
    pub(super) zone: Option<String>,
    /// Storage capacity, such as 10TiB, which determines the node's share of new shards [default: the size of its
    /// drives]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    capacity: Option<u64>,
}

impl Labels {
    /// Whether the record has every label that was given.
    pub fn matches(&self, record: &NodeRecord) -> bool {
        let names = [
            (&self.node, &record.node_name),
            (&self.host, &record.host),
            (&self.zone, &record.zone),
        ];
        let names_match = names
            .iter()
            .all(|(flag, stored_label)| flag.as_ref().is_none_or(|flag| flag == *stored_label));
        let capacity_matches = self
            .capacity
            .is_none_or(|capacity| capacity == record.capacity_bytes);
        names_match && capacity_matches
    }

    /// Builds the record of a new node from these flags.
    pub fn record(&self, listen: SocketAddr, advertise: Option<&str>) -> Result<NodeRecord> {
        let record = NodeRecord {
            listen: listen.to_string(),
            advertise: advertise.unwrap_or_default().to_owned(),
            node_name: self.node.clone().unwrap_or_else(identity::host_name),
            host: self.host.clone().unwrap_or_else(identity::host_name),
            zone: self.zone.clone().unwrap_or_else(|| "default".to_owned()),
            capacity_bytes: self.capacity.unwrap_or_default(),
            ..NodeRecord::default()
        };
        record.check_labels()?;
        Ok(record)
    }
}

/// Creates the cluster and prints what to do next.
pub fn run(flags: &Flags, out: Out<'_>) -> Result<()> {
    identity::check_label("cluster", &flags.cluster)?;
    let record = flags
        .labels
        .record(flags.listen, flags.advertise.as_deref())?;
    let record = NodeRecord {
        cluster_name: flags.cluster.clone(),
        ..record
    };

    user::become_owner(&flags.data_dir, &[])?;
    let record = phase::init(&DataDir::lock(&flags.data_dir)?, &record)?;

    print_line(
        out,
        format_args!("cluster {} ({})", record.cluster_id(), record.cluster_name),
    )?;
    print_line(
        out,
        format_args!("node    {} ({})", record.node_id(), record.node_name),
    )?;
    print_line(
        out,
        format_args!("next    {}", how_to_start(&flags.data_dir)),
    )
}
