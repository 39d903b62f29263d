//! Prepares a node's start from its validated configuration: loads its identity and keys, checks the machine and the
//! ports, and starts the logs.

use std::sync::{Arc, Mutex};

use engine::segment::Sizes;
use s3::auth::sigv4::keys::{Credentials as Signers, Secret};

use super::{checks, signals};
use crate::cluster::LocalNode;
use crate::cluster::tls::ClusterKeys;
use crate::config::credentials::Credentials;
use crate::config::memory::{self, MemoryPlan};
use crate::config::{Config, cpus, master_keys};
use crate::data_dir::{Addresses, DataDir, LOG_DIR};
use crate::error::Result;
use crate::identity::{self, Identity, NodeRecord};
use crate::net::tls::FileTls;
use crate::node::{Plan, Ready};
use crate::telemetry::metrics::StatsRegistry;
use crate::telemetry::{access_log, event_log};

/// The inputs of [`super::run`]. Every port was free a moment ago, and port 0 has been replaced by a real port.
pub struct Startup {
    /// The locked data directory: kept as long as the node runs.
    pub data: DataDir,
    /// Keep other nodes from starting with the same addresses.
    pub port_claims: Vec<std::os::unix::net::UnixListener>,
    /// The number of cores.
    pub cores: u16,
    /// The sizes of the buffers and caches.
    pub memory: MemoryPlan,
    /// Writes the access log, unless it is off. Call [`access_log::Writer::finish`] after the cores have exited.
    pub log_writer: Option<access_log::Writer>,
    /// TLS of the admin port, if it is on.
    pub admin_tls: Option<Arc<FileTls>>,
    /// The configuration and resources that the cores use.
    pub plan: Plan,
}

/// Restricts the process to its CPUs, and starts the event log. Call it before any thread exists: threads inherit the CPUs.
///
/// # Errors
/// The process may not use one of the CPUs, or no thread can be started.
pub fn begin(config: &Config) -> Result<()> {
    config.cpus.as_ref().map(cpus::set_affinity).transpose()?;
    event_log::start(&config.event_log)
}

/// Checks the machine, and acquires the resources that the node needs. `credentials` begins with the root credential.
pub fn prepare(
    mut config: Config,
    data: DataDir,
    mut credentials: Vec<Credentials>,
    buckets: Vec<String>,
    ready: Ready,
) -> Result<Startup> {
    let identity = identity::load(data.path())?;
    let record = identity.record.clone();
    let open_files = checks::open_files()?;
    data.check_format()?;
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
    let cores = config
        .cores
        .unwrap_or(cpus.min(usize::from(crate::data_dir::CORES_MAX)) as u16);
    let memory = MemoryPlan::new(config.memory, cores, memory::of_machine())?;
    memory.limit_page_size();
    checks::choose_io(config.io, cores)?;
    let listen = config.listen.unwrap_or(record.listen_address());
    checks::file_access(data.path())?;
    if !data.path().join(LOG_DIR).exists() {
        checks::first_space(
            data.path(),
            if config.drives.is_empty() { cores } else { 0 },
        )?;
    }
    let mut port_claims = Vec::new();
    let mut port = |flag, address| {
        let address = checks::port(flag, address)?;
        port_claims.extend(checks::claim_port(flag, address)?);
        Ok(address)
    };
    let addresses = Addresses {
        s3: config
            .s3
            .iter()
            .map(|address| port("--s3", *address))
            .collect::<Result<_>>()?,
        listen: port("--listen", listen)?,
        admin: port("--admin", config.admin)?,
        metrics: config
            .metrics
            .map(|address| port("--metrics", address))
            .transpose()?,
    };
    let keys = Arc::new(master_keys::load(&config.keys, &record.cluster)?);
    let public_key = identity.public_key()?;
    let data_dir = data.path().to_owned();
    let cluster_tls = ClusterKeys::new(
        identity,
        Box::new(move |identity| identity::save(&data_dir, identity)),
    )?;
    let s3_tls = config.tls.as_ref().map(FileTls::load).transpose()?;
    let admin_tls = config.admin_tls.as_ref().map(FileTls::load).transpose()?;
    let registry = StatsRegistry::new(cores);
    let (logger, log_writer) = access_log::start(&config.access_log, &registry)?.unzip();
    let record = NodeRecord {
        advertise: config.advertise.clone().unwrap_or(record.advertise),
        ..record
    };
    if record != cluster_tls.identity().record {
        cluster_tls.update(|old| {
            Ok(Identity {
                record: record.clone(),
                ..old.clone()
            })
        })?;
    }
    data.create_private_dirs()?;
    data.write_addresses(&addresses)?;
    let shutdown = signals::watch()?;
    s3_tls
        .iter()
        .chain(&admin_tls)
        .try_for_each(FileTls::watch)?;

    config.data_dir = data.path().to_owned();
    let s3_is_on = !config.s3.is_empty();
    credentials.retain(|_| s3_is_on);
    let fingerprints = credentials
        .iter()
        .map(|credential| credential.fingerprint(&record.cluster))
        .collect();
    let signer = |pair: Credentials| {
        (
            pair.access_key_id,
            Secret::new(pair.secret_access_key.as_str()),
        )
    };
    let plan = Plan {
        config,
        connections_per_core: checks::connections_per_core(open_files, cores),
        sizes: Sizes::default(),
        core_memory: memory.core,
        credentials: s3_is_on.then(|| Signers::new(credentials.into_iter().map(signer))),
        keys,
        identity: LocalNode {
            record,
            cluster_tls,
            public_key,
            credentials: fingerprints,
        },
        cluster_secret: None,
        keeps_backups: true,
        s3_tls,
        gateway: Default::default(),
        registry,
        health: Arc::default(),
        logger,
        addresses,
        shutdown,
        buckets,
        drive_source: Arc::new(super::drives::NoDrives),
        ready: Mutex::new(Some(ready)),
    };
    Ok(Startup {
        data,
        port_claims,
        cores,
        memory,
        log_writer,
        admin_tls,
        plan,
    })
}
