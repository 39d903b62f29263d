//! The configuration of a running node, with its defaults and parsers. It is validated once at startup, and then shared
//! by all parts of the node.

pub mod cpus;
pub mod credentials;
pub mod master_keys;
pub mod memory;
pub mod sso;
pub(crate) mod stretch;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use cpus::CpuList;
use master_keys::KeySource;
use s3::service::Settings;
use s3::service::health::HealthPath;

use self::sso::SsoConfig;
use crate::data_dir::CORES_MAX;
use crate::error::{Error, Result};
use crate::telemetry::access_log::{AccessLog, LogFormat};
use crate::telemetry::event_log;

/// The default of `--s3`.
pub const S3_ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9000);
/// The default of `--admin`.
pub const ADMIN_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 9001);
/// The default of `--listen`, the cluster port.
pub const LISTEN_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7946);
/// The default of `--data-dir`.
pub const DATA_DIR: &str = "hamster-data";
/// The default of `--repair-rate` per core, in bytes per second. A higher rate noticeably raises client latency.
pub const REPAIR_RATE_PER_CORE: u64 = 10 << 20;
/// The cap on the default repair rate of a whole node.
pub const MAX_REPAIR_RATE: u64 = 100 << 20;
/// The region of the buckets without `--region`.
pub const REGION: &str = "us-east-1";

/// The options of `serve`. The default is `serve` without flags.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "some fields are self-explanatory")]
pub struct Config {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The directories of `--drive`.
    pub drives: Vec<PathBuf>,
    /// The numbers of `--replaces-drive`.
    pub replaces_drives: Vec<u16>,
    /// The S3 ports; none with `--no-s3`.
    pub s3: Vec<SocketAddr>,
    /// The website ports.
    pub website: Vec<SocketAddr>,
    /// The cluster port; `None` uses the address that `init` recorded.
    pub listen: Option<SocketAddr>,
    /// The address that other nodes connect to; `None` keeps the recorded address.
    pub advertise: Option<String>,
    /// The admin port.
    pub admin: SocketAddr,
    /// The port that serves only metrics and health checks, if there is one.
    pub metrics: Option<SocketAddr>,
    /// Whether the S3 port serves the metrics to anyone, at MinIO's paths.
    pub has_minio_metrics: bool,
    /// The provider through which people sign in to the console, if there is one.
    pub sso: Option<SsoConfig>,
    /// The settings of the S3 front end.
    pub settings: Arc<Settings>,
    /// The number of cores, if one was given.
    pub cores: Option<u16>,
    /// The CPUs to run on; `None` uses all available CPUs.
    pub cpus: Option<CpuList>,
    /// The memory for buffers and caches in bytes; `None` derives it from the cores and the machine.
    pub memory: Option<u64>,
    /// The I/O backend.
    pub io: IoMode,
    /// Certificate and key of the S3 port.
    pub tls: Option<TlsFiles>,
    /// Certificate and key of the website port.
    pub website_tls: Option<TlsFiles>,
    /// Certificate and key of the admin port.
    pub admin_tls: Option<TlsFiles>,
    pub event_log: event_log::Settings,
    pub access_log: AccessLog,
    /// The repair rate in bytes per second, used unless the cluster sets a rate. `None` derives it from the number of
    /// cores.
    pub repair_rate: Option<u64>,
    /// The sources of the master keys: the current key, then the next key.
    pub keys: Vec<KeySource>,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            data_dir: DATA_DIR.into(),
            drives: Vec::new(),
            replaces_drives: Vec::new(),
            s3: vec![S3_ADDRESS],
            website: Vec::new(),
            listen: None,
            advertise: None,
            admin: ADMIN_ADDRESS,
            metrics: None,
            has_minio_metrics: false,
            sso: None,
            settings: Arc::new(Settings {
                region: REGION.to_owned(),
                ..Settings::default()
            }),
            cores: None,
            cpus: None,
            memory: None,
            io: IoMode::Auto,
            tls: None,
            website_tls: None,
            admin_tls: None,
            event_log: event_log::Settings::default(),
            access_log: AccessLog {
                format: LogFormat::Off,
                file: None,
            },
            repair_rate: None,
            keys: Vec::new(),
        }
    }
}

/// The choice of I/O backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum IoMode {
    /// The first of glommio, uring and epoll that the machine allows.
    Auto,
    /// Hamster's own executor on io_uring; the node refuses to start without io_uring.
    Uring,
    /// Hamster's own executor on epoll, with a thread pool for file I/O.
    Epoll,
    /// glommio on io_uring; the node refuses to start if glommio cannot run.
    Glommio,
}

/// The PEM files of a port that serves TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// Parses an address to listen on: `IP:PORT`, `localhost:PORT`, or `:PORT` for all IPv4 interfaces.
pub fn parse_address(text: &str) -> std::result::Result<SocketAddr, &'static str> {
    let address = match text.split_once(':') {
        Some(("", port)) => format!("0.0.0.0:{port}").parse(),
        Some(("localhost", port)) => format!("127.0.0.1:{port}").parse(),
        _ => text.parse(),
    };
    address.map_err(|_| "expected IP:PORT, such as 127.0.0.1:9000, or :9000 for all interfaces")
}

/// Parses an address that other nodes dial: `IP:PORT` or `NAME:PORT`. A name is not resolved here.
pub fn parse_host_port(text: &str) -> std::result::Result<String, String> {
    if !text.starts_with(':')
        && let Ok(address) = parse_address(text)
    {
        return Ok(address.to_string());
    }

    match text.rsplit_once(':') {
        Some((host, port))
            if is_host_name(host) && port.parse::<u16>().is_ok_and(|port| port > 0) =>
        {
            Ok(text.to_owned())
        }
        _ => Err("expected HOST:PORT, such as node1.example.com:7946 or 192.0.2.7:7946".to_owned()),
    }
}

fn is_host_name(host: &str) -> bool {
    // Container runtimes assign names with underscores.
    check_domain("--advertise", &host.replace('_', "x")).is_ok()
        && host.contains(char::is_alphabetic)
}

/// Parses a number of bytes: `1000`, `500GB`, `10TiB`.
pub fn parse_bytes(text: &str) -> std::result::Result<u64, String> {
    const UNITS: [(&str, u64); 10] = [
        ("PiB", 1 << 50),
        ("TiB", 1 << 40),
        ("GiB", 1 << 30),
        ("MiB", 1 << 20),
        ("PB", 10u64.pow(15)),
        ("TB", 10u64.pow(12)),
        ("GB", 10u64.pow(9)),
        ("MB", 10u64.pow(6)),
        ("KiB", 1 << 10),
        ("B", 1),
    ];

    let (digits, unit) = UNITS
        .iter()
        .find_map(|(name, unit)| Some((text.strip_suffix(name)?, *unit)))
        .unwrap_or((text, 1));

    let number: Option<u64> = digits.trim().parse().ok();
    match number.and_then(|number| number.checked_mul(unit)) {
        Some(bytes) if bytes > 0 => Ok(bytes),
        _ => Err(
            "expected a positive integer with an optional unit, such as 512MiB, 500GB or 10TiB"
                .to_owned(),
        ),
    }
}

/// Parses the number of cores.
pub fn parse_cores(text: &str) -> std::result::Result<u16, String> {
    match text.parse() {
        Ok(cores) if (1..=CORES_MAX).contains(&cores) => Ok(cores),
        _ => Err(format!("the number of cores must be 1 to {CORES_MAX}")),
    }
}

/// Validates a region name, which appears in signatures: lower-case letters, digits and hyphens.
pub fn check_region(region: &str) -> Result<()> {
    let is_valid = (1..=s3::auth::sigv4::REGION_BYTES_MAX).contains(&region.len())
        && region
            .bytes()
            .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    if is_valid {
        Ok(())
    } else {
        Err(Error::usage(
            "--region takes lower-case letters, digits and '-'",
        ))
    }
}

/// Validates the domain that was given with `flag`, and converts it to lower case.
pub fn check_domain(flag: &str, domain: &str) -> Result<String> {
    let domain = domain.trim_matches('.').to_ascii_lowercase();
    if domain.len() <= 253 && domain.split('.').all(is_valid_label) {
        return Ok(domain);
    }
    Err(Error::usage(format!(
        "{flag} takes a host name without a port, such as s3.example.com"
    )))
}

fn is_valid_label(label: &str) -> bool {
    (1..=63).contains(&label.len())
        && label
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Validates the health check path of the S3 port. A path that could be a bucket's name is accepted only with
/// `over_bucket`.
pub fn check_health(path: &str, over_bucket: bool) -> Result<HealthPath> {
    let health =
        HealthPath::parse(path).map_err(|why| Error::usage(format!("--s3-health: {why}")))?;
    match health.bucket() {
        Some(bucket) if !over_bucket => Err(Error::usage(format!(
            "--s3-health {path} conflicts with a bucket named {}: use a path that is not a bucket \
             name, such as /-/health, or add --s3-health-over-bucket",
            bucket.as_str()
        ))),
        _ => Ok(health),
    }
}

/// Rejects an address that was given for two ports, because the kernel would split the connections between them.
pub fn check_ports<'a>(ports: impl Iterator<Item = (&'a str, SocketAddr)>) -> Result<()> {
    let mut seen: Vec<(&str, SocketAddr)> = Vec::new();
    for (flag, address) in ports.filter(|(_, address)| address.port() != 0) {
        if let Some((other_flag, _)) = seen
            .iter()
            .find(|(_, used_address)| *used_address == address)
        {
            return Err(Error::usage(format!(
                "{other_flag} and {flag} both use {address}: give them different addresses"
            )));
        }
        seen.push((flag, address));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_take_an_ip_or_localhost_and_a_port() {
        assert_eq!(parse_address("localhost:9000").unwrap(), S3_ADDRESS);
        assert_eq!(parse_address(":9000").unwrap().to_string(), "0.0.0.0:9000");
        assert!(parse_address("[::1]:1").is_ok());
        assert!(
            ["pod-0.ns:1", "a_b:1", "[::1]:1"]
                .iter()
                .all(|good| parse_host_port(good).is_ok())
        );
        assert!(
            ["pod", ":1", "a b:1", "pod:0", "1.2.3.999:1"]
                .iter()
                .all(|bad| parse_host_port(bad).is_err())
        );
        assert!(parse_address("9000").is_err());
        assert!(parse_address("127.0.0.1:99999").is_err());
    }

    #[test]
    fn sizes_take_decimal_and_binary_units_and_never_wrap() {
        assert_eq!(parse_bytes("10TiB").unwrap(), 10 << 40);
        assert_eq!(parse_bytes("500 GB").unwrap(), 500_000_000_000);
        assert_eq!(parse_bytes("7").unwrap(), 7);
        for bad in ["", "0", "-1", "1.5GB", "TiB", "99999999999PiB"] {
            assert!(parse_bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_health_path_that_could_name_a_bucket_needs_a_flag() {
        assert!(check_health("/-/health", false).is_ok());
        let line = check_health("/health", false).unwrap_err().to_string();
        assert!(
            line.contains("bucket named health") && line.contains("--s3-health-over-bucket"),
            "{line}"
        );
        assert!(check_health("/health", true).is_ok());
        assert!(check_health("health", true).is_err());
    }

    #[test]
    fn two_ports_never_share_an_address() {
        let [one, two]: [SocketAddr; 2] =
            ["127.0.0.1:1", "[::1]:1"].map(|address| address.parse().unwrap());
        let any: SocketAddr = "127.0.0.1:0".parse().unwrap();
        assert!(
            check_ports(
                [
                    ("--s3", one),
                    ("--s3", two),
                    ("--admin", any),
                    ("--listen", any)
                ]
                .into_iter()
            )
            .is_ok()
        );
        let line =
            check_ports([("--s3", one), ("--s3", two), ("--admin", one)].into_iter()).unwrap_err();
        assert!(
            line.to_string()
                .contains("--s3 and --admin both use 127.0.0.1:1"),
            "{line}"
        );
    }

    #[test]
    fn domains_and_regions_are_checked() {
        assert_eq!(
            check_domain("--domain", "S3.Example.com.").unwrap(),
            "s3.example.com"
        );
        for bad in ["", "a..b", "-a.b", "a b", "a:9000"] {
            assert!(check_domain("--domain", bad).is_err(), "{bad}");
        }
        assert!(check_region("eu-1").is_ok());
        assert!(check_region("EU").is_err());
        assert!(
            parse_cores("0").is_err() && parse_cores("257").is_err() && parse_cores("8").is_ok()
        );
    }
}
