//! `hamster serve`: runs a node until SIGTERM.

use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hamster_node::cluster::discovery::ClusterSecret;
use hamster_node::cluster::forming;
use hamster_node::cluster::join_client::{Replaces, join};
use hamster_node::config::cpus::CpuList;
use hamster_node::config::{
    Config, IoMode, TlsFiles, cpus, credentials, parse_address, parse_bytes, parse_cores,
    parse_host_port,
};
use hamster_node::data_dir::{Addresses, DataDir, access, drives, user};
use hamster_node::error::{Error, Result};
use hamster_node::identity::{NodeRecord, Token};
use hamster_node::recovery::automatic;
use hamster_node::telemetry::access_log::{AccessLog, LogFormat};
use hamster_node::telemetry::event_log;
use hamster_node::{config, identity, startup};
use s3::http::proxies::{Cidr, TrustedProxies};
use s3::service::{ConsoleLink, Settings};

use super::init::Labels;
use super::join::JoinFlags;
use super::master_keys::KeyFlags;
use super::sso::SsoFlags;
use crate::cli::environment::environment;
use crate::cli::values::parse_rate;
use crate::cli::{Out, print_line};

/// The flags of `serve` and `quickstart` that `-h` shows. `--help` shows all.
const COMMON_FLAGS: [&str; 16] = [
    "admin",
    "advertise",
    "apply",
    "bucket",
    "cores",
    "data_dir",
    "drive",
    "listen",
    "memory",
    "node",
    "peer",
    "s3",
    "tls_cert",
    "tls_key",
    "token",
    "zone",
];

/// The flags of `serve`.
#[derive(clap::Args)]
pub struct ServeFlags {
    #[command(flatten)]
    serve: Flags,
    #[command(flatten)]
    join: JoinFlags,
    /// Cluster port of a node to form a cluster with; repeat it for every node, including this one
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_host_port, help_heading = "Joining")]
    peer: Vec<String>,
    /// Kubernetes claim of one of the node's volumes; repeatable. After its removal, the node reports these claims so
    /// that you can delete them
    #[arg(long, value_name = "NAME", help_heading = "Joining")]
    volume_claim: Vec<String>,
    #[command(flatten)]
    labels: Labels,
}

/// The flags that `serve` and `quickstart` share.
#[derive(clap::Args)]
pub struct Flags {
    /// Data directory of the node
    #[arg(long, value_name = "DIR", default_value = config::DATA_DIR)]
    data_dir: PathBuf,
    /// Directory for object data, on its own file system; repeatable [default: --data-dir]
    #[arg(long, value_name = "DIR")]
    drive: Vec<PathBuf>,
    /// Replace the drive that has this number with a new, empty --drive. The new drive may have the old drive's path
    /// only at the first startup with this flag
    #[arg(long, value_name = "NUMBER", requires = "drive")]
    replaces_drive: Vec<u16>,
    #[command(flatten)]
    s3: S3Flags,
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    admin: AdminFlags,
    #[command(flatten)]
    sso: SsoFlags,
    #[command(flatten)]
    website: WebsiteFlags,
    #[command(flatten)]
    keys: KeyFlags,
    /// Accept customer-provided keys (SSE-C) over plain HTTP, for use behind a TLS proxy
    #[arg(long, help_heading = "Encryption")]
    sse_c_without_tls: bool,
    #[command(flatten)]
    performance: PerformanceFlags,
    #[command(flatten)]
    telemetry: TelemetryFlags,
}

#[derive(clap::Args)]
#[command(next_help_heading = "S3")]
struct S3Flags {
    /// Address of the S3 port, such as :9000; repeatable
    #[arg(
        long,
        value_name = "IP:PORT",
        default_values_t = [config::S3_ADDRESS],
        value_parser = parse_address
    )]
    s3: Vec<SocketAddr>,
    /// Do not serve S3; the node still stores data for the cluster
    #[arg(
        long,
        conflicts_with_all = ["s3", "s3_health", "tls_cert", "tls_key", "website", "sso_issuer"]
    )]
    no_s3: bool,
    /// Serve HTTPS with this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// Private key for --tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Region that clients must sign requests for [default: any; buckets are in us-east-1]
    #[arg(long, value_name = "NAME")]
    region: Option<String>,
    /// Accept virtual-hosted requests to BUCKET.DOMAIN; repeatable
    #[arg(long, value_name = "DOMAIN")]
    domain: Vec<String>,
    /// Serve unauthenticated health checks at PATH/live and PATH/ready, on the S3 port and the admin port
    #[arg(long, value_name = "PATH")]
    s3_health: Option<String>,
    /// Allow an --s3-health PATH that is a valid bucket name; signed requests still reach the
    /// bucket
    #[arg(long, requires = "s3_health")]
    s3_health_over_bucket: bool,
    /// Trust X-Forwarded-For and PROXY headers from this network, on all HTTP ports; repeatable
    #[arg(long, value_name = "CIDR", value_parser = str::parse::<Cidr>)]
    trust_proxy: Vec<Cidr>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Cluster")]
struct ClusterFlags {
    /// Address of the cluster port [default: the address given to init or join]
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    listen: Option<SocketAddr>,
    /// Address that other nodes connect to [default: the address that was last given, or --listen]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_host_port)]
    advertise: Option<String>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Admin port")]
struct AdminFlags {
    /// Address of the console, the admin API, metrics and health checks
    #[arg(
        long,
        value_name = "IP:PORT",
        default_value_t = config::ADMIN_ADDRESS,
        value_parser = parse_address
    )]
    admin: SocketAddr,
    /// Require HTTPS for the console and the admin API, with this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires = "admin_tls_key")]
    admin_tls_cert: Option<PathBuf>,
    /// Private key for --admin-tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "admin_tls_cert")]
    admin_tls_key: Option<PathBuf>,
    /// URL of the console, for single sign-on and for browsers on the S3 port [default: the admin port]
    #[arg(long, value_name = "URL", value_parser = parse_console_url)]
    console_url: Option<String>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Performance")]
struct PerformanceFlags {
    /// Number of worker threads [default: one per CPU, minus one if there are more than 8 CPUs, and no more than fit in
    /// the memory]
    #[arg(long, value_name = "N", value_parser = parse_cores)]
    cores: Option<u16>,
    /// CPUs to pin the worker threads to, such as 0-3,8 [default: all]
    #[arg(long, value_name = "LIST", value_parser = cpus::parse)]
    cpus: Option<CpuList>,
    /// Memory for buffers, caches and the index of shards [default: 256MiB plus 256MiB per core, up to half of the
    /// machine's memory, plus the size of the index]
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Executor and I/O interface; auto tries glommio, uring and epoll, in that order
    #[arg(long, value_name = "MODE", default_value = "auto")]
    io: IoMode,
    /// Bytes per second for repair, unless `hamster tune` sets a rate [default: 10MiB per core, at
    /// most 100MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    repair_rate: Option<u64>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Logs and metrics")]
struct TelemetryFlags {
    /// Address of an extra port for metrics and health checks, so that --admin can stay private
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    metrics: Option<SocketAddr>,
    /// Also serve the metrics on the S3 port, without authentication, at MinIO's paths such as
    /// /minio/v2/metrics/cluster
    #[arg(long, conflicts_with = "no_s3")]
    minio_metrics: bool,
    /// Format of the event log, which goes to standard error
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    log_format: event_log::Format,
    /// Log level (error, warn, info, debug), optionally per module, such as warn,raft=debug
    #[arg(
        long,
        value_name = "FILTER",
        default_value = "info",
        value_parser = event_log::parse_filter
    )]
    log_filter: event_log::Filter,
    /// Format of the access log, which has one line per request
    #[arg(long, value_name = "FORMAT", default_value = "off")]
    access_log: LogFormat,
    /// Append the access log to this file [default: standard output]
    #[arg(long, value_name = "FILE")]
    access_log_file: Option<PathBuf>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Websites")]
struct WebsiteFlags {
    /// Address of a port that serves the public objects of buckets as websites; repeatable
    #[arg(long, value_name = "IP:PORT", value_parser = parse_address)]
    website: Vec<SocketAddr>,
    /// Serve each bucket at BUCKET.DOMAIN; repeatable. A host name outside these domains is used as the bucket name
    #[arg(long, value_name = "DOMAIN", requires = "website")]
    website_domain: Vec<String>,
    /// Serve websites over HTTPS with this certificate chain (PEM)
    #[arg(long, value_name = "FILE", requires_all = ["website", "website_tls_key"])]
    website_tls_cert: Option<PathBuf>,
    /// Private key for --website-tls-cert (PEM)
    #[arg(long, value_name = "FILE", requires = "website_tls_cert")]
    website_tls_key: Option<PathBuf>,
}

/// Hides all but the common flags from `-h`.
pub fn with_short_help(parser: clap::Command) -> clap::Command {
    parser.mut_args(|flag| {
        if COMMON_FLAGS.contains(&flag.get_id().as_str()) {
            return flag;
        }
        // Also set the long help, because a manual page describes a hidden flag only by its long help.
        let help = flag.get_long_help().or(flag.get_help()).cloned();
        let help = help.expect("every flag has a help text");
        flag.long_help(help).hide_short_help(true)
    })
}

/// Runs the node. Before that, a node whose data directory is empty is restored from its drives, joins with a token, or
/// forms a cluster with its peers.
pub fn run(flags: ServeFlags, out: Out<'_>) -> Result<()> {
    let ServeFlags {
        serve,
        join: join_flags,
        peer: peers,
        volume_claim: volume_claims,
        labels,
    } = flags;
    join_flags.check_force()?;

    let secret = credentials::variable_or_file(&environment, "HAMSTER_CLUSTER_SECRET")?;
    let secret = secret
        .map(|secret| ClusterSecret::new(&secret))
        .transpose()?;
    if !peers.is_empty() && secret.is_none() {
        return Err(Error::usage(
            "--peer needs a secret that all nodes share: set HAMSTER_CLUSTER_SECRET",
        ));
    }

    // Check the permissions first. The steps below would mistake a data directory that this user cannot read for a new
    // or damaged one.
    if !identity::is_absent(&serve.data_dir) {
        access::check_data_dir(&serve.data_dir)?;
    }

    // The labels and `--replaces` describe a new node, so they normally need a token or peers. Labels are also accepted
    // if they match the existing node, or if the data directory is lost and the node will be restored from its drives.
    let is_lost = identity::is_absent(&serve.data_dir) && drives::owner(&serve.drive)?.is_some();
    let describes_new_node = || {
        join_flags.replaces.is_some() || (!is_lost && !labels_match_node(&labels, &serve.data_dir))
    };
    let token = match join_flags.token.read() {
        Ok(None) if peers.is_empty() && describes_new_node() => {
            return Err(Error::usage(
                "--node, --host, --zone, --capacity and --replaces describe a new node: add \
                 --token",
            ));
        }
        Ok(token) => token,
        // The token file may have been deleted after the join.
        Err(_) if identity::exists(&serve.data_dir) => None,
        Err(error) => return Err(error),
    };

    let config = config(serve)?;
    startup::begin(&config)?;
    let credentials = match credentials::from_environment(environment)? {
        Some(root) => credentials::accepted(root, environment)?,
        None if config.s3.is_empty() => Vec::new(),
        None => return Err(credentials::missing()),
    };

    if token.is_none() {
        automatic::restore_if_lost(&config)?;
    }

    // Validate the token or identity before taking the lock, which would create the directory.
    let forms_cluster = token.is_none() && !peers.is_empty() && !identity::exists(&config.data_dir);
    let pending_join = if forms_cluster {
        None
    } else {
        prepare_join(token, &labels, &config)?
    };
    let replaces = if forms_cluster {
        join_flags.replaces_former_self()?
    } else {
        Replaces::Nobody
    };

    user::refuse_root(&config.data_dir, &config.drives)?;
    let data = DataDir::lock(&config.data_dir)?;
    if let Some((token, record)) = pending_join {
        join(&data, &token, &record, join_flags.replaces())?;
    }

    if forms_cluster && let Some(secret) = &secret {
        let record = labels.record(
            config.listen.unwrap_or(config::LISTEN_ADDRESS),
            config.advertise.as_deref(),
        )?;
        let shutdown = startup::signals::watch()?;
        let is_formed = forming::form(
            &data,
            record,
            (&peers, secret),
            &config.drives,
            replaces,
            || shutdown.is_open(),
        )?;
        if !is_formed {
            return Ok(());
        }
    }

    let on_ready = Box::new(|addresses: &Addresses| {
        let _ = writeln!(std::io::stdout(), "{}", ready_line(addresses));
    });
    print_line(
        out,
        format_args!(
            "hamster {} is starting in {}",
            env!("CARGO_PKG_VERSION"),
            data.path().display()
        ),
    )?;

    let mut launch = super::launch(on_ready);
    launch.cluster_secret = secret;
    launch.volume_claims = volume_claims;
    launch.zone = labels.zone;
    super::run(config, data, credentials, launch)
}

/// Whether the labels are absent, or match the existing node's labels, as when `init` and `serve`
/// share an environment.
fn labels_match_node(labels: &Labels, data_dir: &Path) -> bool {
    *labels == Labels::default()
        || matches!(identity::salvage(data_dir), Ok(Some(identity)) if labels.matches(&identity.record))
}

/// Returns the token and the record with which a new node joins, or `None` if the data directory already holds a node.
fn prepare_join(
    token: Option<String>,
    labels: &Labels,
    config: &Config,
) -> Result<Option<(String, NodeRecord)>> {
    let data_dir = &config.data_dir;
    let Some(token) = token else {
        if identity::is_absent(data_dir) && drives::owner(&config.drives)?.is_some() {
            return Err(Error::refused(format!(
                "{} holds no node, but its drives do: mount the disk of the data directory. If that disk is lost, \
                 run `hamster join --readmit` if the other members have a quorum, or else `hamster recover`. Give \
                 either command the same --data-dir and --drive flags",
                data_dir.display()
            )));
        }
        return identity::load(data_dir).map(|_| None);
    };

    if !identity::exists(data_dir) {
        Token::parse(&token)?;
        let listen = config.listen.unwrap_or(config::LISTEN_ADDRESS);
        return Ok(Some((
            token,
            labels.record(listen, config.advertise.as_deref())?,
        )));
    }

    let record = identity::load(data_dir)?.record;
    if Token::parse(&token).is_ok_and(|token| token.cluster != record.cluster) {
        return Err(Error::refused(format!(
            "{} holds a node, but the token belongs to another cluster: use another --data-dir, \
             or omit --token",
            data_dir.display()
        )));
    }
    tracing::info!(
        "this node is already a member of {}: --token is ignored",
        record.cluster_name
    );
    Ok(None)
}

/// Validates the flags of `serve` and `quickstart`, and builds the configuration.
pub fn config(flags: Flags) -> Result<Config> {
    let Flags {
        s3,
        cluster,
        admin,
        website,
        performance,
        telemetry,
        ..
    } = flags;
    let accepts_any_region = s3.region.is_none();
    let region = s3.region.unwrap_or_else(|| config::REGION.to_owned());
    config::check_region(&region)?;

    let sso = flags.sso.config(admin.console_url.as_deref())?;
    let console = match admin.console_url {
        Some(url) => ConsoleLink::Url(url),
        None => ConsoleLink::Port {
            address: admin.admin,
            is_tls: admin.admin_tls_cert.is_some(),
        },
    };

    if telemetry.access_log == LogFormat::Off && telemetry.access_log_file.is_some() {
        return Err(Error::usage(
            "--access-log-file needs --access-log text or --access-log json",
        ));
    }
    let health = s3.s3_health.as_deref();
    let health = health
        .map(|path| config::check_health(path, s3.s3_health_over_bucket))
        .transpose()?;

    // Check the addresses of all ports against each other.
    let s3_addresses = if s3.no_s3 { Vec::new() } else { s3.s3 };
    let mut ports: Vec<_> = s3_addresses
        .iter()
        .map(|address| ("--s3", *address))
        .collect();
    ports.extend(
        website
            .website
            .iter()
            .map(|address| ("--website", *address)),
    );
    ports.push(("--admin", admin.admin));
    ports.extend(telemetry.metrics.map(|address| ("--metrics", address)));
    ports.extend(cluster.listen.map(|address| ("--listen", address)));
    config::check_ports(ports.into_iter())?;

    let proxies = TrustedProxies::new(s3.trust_proxy);
    Ok(Config {
        data_dir: flags.data_dir,
        drives: flags.drive,
        replaces_drives: flags.replaces_drive,
        s3: s3_addresses,
        website: website.website,
        listen: cluster.listen,
        advertise: cluster.advertise,
        admin: admin.admin,
        metrics: telemetry.metrics,
        has_minio_metrics: telemetry.minio_metrics,
        sso,
        settings: Arc::new(Settings {
            region,
            accepts_any_region,
            console,
            domains: checked_domains("--domain", &s3.domain)?,
            website_domains: checked_domains("--website-domain", &website.website_domain)?,
            proxies,
            health,
            sse_c_without_tls: flags.sse_c_without_tls,
        }),
        cores: performance.cores,
        cpus: performance.cpus,
        io: performance.io,
        tls: tls_files(s3.tls_cert, s3.tls_key),
        website_tls: tls_files(website.website_tls_cert, website.website_tls_key),
        admin_tls: tls_files(admin.admin_tls_cert, admin.admin_tls_key),
        access_log: AccessLog {
            format: telemetry.access_log,
            file: telemetry.access_log_file,
        },
        event_log: event_log::Settings {
            format: telemetry.log_format,
            filter: telemetry.log_filter,
        },
        memory: performance.memory,
        repair_rate: performance.repair_rate,
        keys: flags.keys.sources(),
    })
}

fn checked_domains(flag: &str, domains: &[String]) -> Result<Vec<String>> {
    domains
        .iter()
        .map(|domain| config::check_domain(flag, domain))
        .collect()
}

fn tls_files(certificate: Option<PathBuf>, key: Option<PathBuf>) -> Option<TlsFiles> {
    Some(TlsFiles {
        certificate: certificate?,
        key: key?,
    })
}

fn parse_console_url(text: &str) -> std::result::Result<String, &'static str> {
    let has_scheme = text.starts_with("http://") || text.starts_with("https://");
    if has_scheme && text.parse::<ureq::http::Uri>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("expected a URL that begins with http:// or https://")
    }
}

fn ready_line(addresses: &Addresses) -> String {
    let s3 = match addresses.s3.as_slice() {
        [] => "off".to_owned(),
        s3 => s3
            .iter()
            .map(SocketAddr::to_string)
            .collect::<Vec<_>>()
            .join(" "),
    };

    let metrics = addresses
        .metrics
        .map(|address| format!(", metrics {address}"))
        .unwrap_or_default();
    let websites: String = addresses
        .website
        .iter()
        .map(|address| format!(", website {address}"))
        .collect();
    format!(
        "ready: s3 {s3}, cluster {}, admin {}{metrics}{websites}",
        addresses.listen, addresses.admin
    )
}
