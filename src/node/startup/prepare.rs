//! Prepares a node's startup from its validated configuration: loads its identity and keys, checks the machine and the
//! ports, and starts the logs.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use engine::segment::Sizes;
use s3::auth::secrets::RootKeys;
use s3::auth::sigv4::keys::{Credentials as Signers, Secret};

use super::signals;
use crate::checks;
use crate::cluster::LocalNode;
use crate::cluster::tls::ClusterKeys;
use crate::config::credentials::Credentials;
use crate::config::memory::{self, MemoryPlan};
use crate::config::{Config, cpus, master_keys};
use crate::data_dir::{Addresses, DataDir, LOG_DIR, access, reserve};
use crate::error::Result;
use crate::identity::{self, Identity, NodeRecord};
use crate::startup::{Launch, Outside, Plan, Ports, Sizing, Telemetry};
use crate::telemetry::stats::StatsRegistry;
use crate::telemetry::{access_log, event_log};
use crate::tls::FileTls;

/// The inputs of [`super::run`]. Every port was free a moment ago, and port 0 has been replaced by a real port.
pub struct Startup {
    /// The locked data directory, which must be kept for as long as the node runs.
    pub data: DataDir,
    /// Sockets that keep other nodes from starting with the same addresses, and that reserve the ports that the kernel
    /// picked.
    pub port_claims: Vec<OwnedFd>,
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

/// Restricts the process to its CPUs, and starts the event log. Call it before any other thread exists, because a
/// thread inherits its CPU affinity when it is created.
///
/// # Errors
/// Fails if the process may not use one of the CPUs, or if a thread cannot be started.
pub fn begin(config: &Config) -> Result<()> {
    if let Some(cpus) = &config.cpus {
        cpus::set_affinity(cpus)?;
    }
    event_log::start(&config.event_log)
}

/// Returns as many cores as the CPUs and the memory allow. `requested_bytes` is the value of `--memory`.
fn default_cores(requested_bytes: Option<u64>, machine_bytes: Option<u64>) -> u16 {
    // This counts the CPUs of the affinity mask, and honours a control group's CPU quota.
    let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
    let wanted = cores_for_cpus(cpus);

    let cores = wanted.min(memory::cores_that_fit(requested_bytes, machine_bytes));
    if cores < wanted {
        tracing::info!(
            "the memory has room for only {cores} of {wanted} cores: for more, raise the memory \
             limit or --memory"
        );
    }
    cores
}

/// Returns the number of cores to run on this many CPUs: one for each. A large machine keeps one CPU free for the
/// thread that applies the Raft log, because every write passes through that thread.
fn cores_for_cpus(cpus: usize) -> u16 {
    let mut cores = cpus;
    if engine::placement::is_raft_core_reserved(cpus - 1) {
        cores -= 1;
    }
    cores.min(crate::data_dir::CORES_MAX.into()) as u16
}

/// Checks the machine, and acquires the resources that the node needs. `credentials` begins with the root credential.
pub fn prepare(
    mut config: Config,
    data: DataDir,
    mut credentials: Vec<Credentials>,
    launch: Launch,
    outside: Outside,
) -> Result<Startup> {
    let identity = check_directory(&data)?;
    let record = identity.record.clone();

    let open_files = checks::open_files()?;
    let machine_bytes = memory::of_machine();
    let cores = config
        .cores
        .unwrap_or_else(|| default_cores(config.memory, machine_bytes));
    let memory = MemoryPlan::new(config.memory, cores, machine_bytes)?;
    memory.configure_allocator();
    checks::choose_io(config.io, cores)?;

    let listen = config.listen.unwrap_or(record.listen_address());
    access::check_stored_files(data.path())?;
    if !data.path().join(LOG_DIR).exists() {
        checks::space_for_new_node(data.path())?;
    }
    let (addresses, port_claims) = claim_ports(&config, listen)?;

    let keys = Arc::new(master_keys::load(&config.keys, &record.cluster)?);
    let public_key = identity.public_key()?;
    let data_dir = data.path().to_owned();
    let cluster_tls = ClusterKeys::new(
        identity,
        Box::new(move |identity| identity::save(&data_dir, identity)),
    )?;

    let s3_tls = config.tls.as_ref().map(FileTls::load).transpose()?;
    let website_tls = config.website_tls.as_ref().map(FileTls::load).transpose()?;
    let admin_tls = config.admin_tls.as_ref().map(FileTls::load).transpose()?;

    let registry = StatsRegistry::new(cores);
    let (logger, log_writer) = access_log::start(&config.access_log, &registry)?.unzip();

    let record = advertise(&config, record, &cluster_tls)?;
    data.create_private_dirs()?;
    data.write_addresses(&addresses)?;
    reserve::refill(data.path());

    let shutdown = signals::watch()?;
    for tls in s3_tls.iter().chain(&website_tls).chain(&admin_tls) {
        FileTls::watch(tls)?;
    }

    config.data_dir = data.path().to_owned();
    let serves_s3 = !config.s3.is_empty();
    if !serves_s3 {
        credentials.clear();
    }
    let signers = signers(&credentials, &record.cluster)?;

    let plan = Plan {
        config,
        identity: LocalNode {
            record,
            cluster_tls,
            public_key,
        },
        keys,
        sizing: Sizing {
            connections_per_core: checks::connections_per_core(open_files, cores),
            open_segments: checks::open_segments(open_files),
            segments: Sizes::default(),
            core_memory: memory.core,
        },
        ports: Ports {
            addresses,
            credentials: serves_s3.then_some(signers),
            s3_tls,
            website_tls,
        },
        outside,
        telemetry: Telemetry {
            registry,
            health: Arc::default(),
            access_log: logger,
        },
        launch,
        shutdown,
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

/// Checks the small files of the data directory, and returns the node's identity.
fn check_directory(data: &DataDir) -> Result<Identity> {
    let identity = identity::load_and_repair(data)?;
    let remedy = identity.record.remedy();
    data.check_format().map_err(|error| remedy.advise(error))?;
    Ok(identity)
}

/// Returns the node's record with the address that `--advertise` gives, and saves the record if it has changed.
fn advertise(config: &Config, mut record: NodeRecord, keys: &ClusterKeys) -> Result<NodeRecord> {
    if let Some(address) = &config.advertise {
        record.advertise.clone_from(address);
    }

    if record != keys.identity().record {
        keys.update(|old| {
            Ok(Identity {
                record: record.clone(),
                ..old.clone()
            })
        })?;
    }
    Ok(record)
}

/// Checks that the node's ports are free, and keeps other nodes from starting with them.
fn claim_ports(config: &Config, listen: SocketAddr) -> Result<(Addresses, Vec<OwnedFd>)> {
    let mut claims = Vec::new();
    let mut s3 = Vec::new();
    for address in &config.s3 {
        s3.push(claim_port("--s3", *address, &mut claims)?);
    }

    let mut website = Vec::new();
    for address in &config.website {
        website.push(claim_port("--website", *address, &mut claims)?);
    }

    let listen = claim_port("--listen", listen, &mut claims)?;
    let admin = claim_port("--admin", config.admin, &mut claims)?;
    let metrics = match config.metrics {
        Some(address) => Some(claim_port("--metrics", address, &mut claims)?),
        None => None,
    };

    let addresses = Addresses {
        s3,
        website,
        listen,
        admin,
        metrics,
    };
    Ok((addresses, claims))
}

/// Claims one address, and adds its sockets to `claims`. Returns the address, with a real port in place of port 0.
fn claim_port(flag: &str, address: SocketAddr, claims: &mut Vec<OwnedFd>) -> Result<SocketAddr> {
    let free = checks::port(flag, address)?;
    claims.extend(free.reservation);
    claims.extend(checks::claim_port(flag, free.address)?.map(OwnedFd::from));
    Ok(free.address)
}

fn signers(credentials: &[Credentials], cluster: &[u8]) -> Result<Signers> {
    let root_keys = credentials.iter().map(|pair| pair.root_key(cluster));
    let root_keys = RootKeys(root_keys.collect::<Result<_>>()?);

    // Reverse the order, so that the current root credential comes last, and replaces a previous credential with the
    // same id. The previous credential is then only used to decrypt.
    let pairs = credentials.iter().rev().map(|pair| {
        let secret = Secret::new(pair.secret_access_key.as_str());
        (pair.access_key_id.clone(), secret)
    });
    Ok(Signers::new(pairs).with_root_keys(root_keys))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_machine_keeps_a_cpu_free() {
        assert_eq!([1, 8, 9, 64, 512].map(cores_for_cpus), [1, 8, 8, 63, 256]);
    }
}
