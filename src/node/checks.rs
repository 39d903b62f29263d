//! Checks the machine at startup: io_uring, locked memory, the open-file limit, the ports and free space. Each error is
//! one line that includes the next step.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self as unix, UnixListener};
use std::path::Path;
use std::time::Duration;

use engine::io::{Backend, Fallback};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};

use crate::config::IoMode;
use crate::data_dir::files;
use crate::data_dir::space::Space;
use crate::error::{Error, Result};
use crate::limits::FIRST_FILES_BYTES;

/// The lowest open-file limit that a node accepts: it needs descriptors for segments, metadata tables and connections.
const FILES_MIN: u64 = 256;
/// The maximum number of open segment files. Each takes about 1.5 KiB of kernel memory.
const OPEN_SEGMENTS_MAX: usize = 1 << 20;
/// The limit of S3 connections per core never falls below this value, however low the open-file limit is.
const CONNECTIONS_MIN: usize = 16;
/// The number of attempts to bind a port that is in use, and the pause between them.
const PORT_ATTEMPTS: u32 = 20;
const PORT_PAUSE: Duration = Duration::from_millis(100);

/// Chooses the I/O backend of this process. With [`IoMode::Auto`], the cores fall back to a simpler backend if they
/// cannot start on the chosen one.
///
/// # Errors
/// Fails if the machine does not allow the backend that `mode` requires.
pub fn choose_io(mode: IoMode, cores: u16) -> Result<()> {
    let check_rings = || probe_io_uring().and_then(|()| check_locked_memory(cores));
    let check_glommio = || {
        let locked_bytes = getrlimit(Resource::Memlock).current;
        let open_files = getrlimit(Resource::Nofile).current;
        glommio_fits(locked_bytes, open_files, cores)
    };

    match mode {
        IoMode::Auto => {
            if let Err(refusal) = check_rings() {
                Fallback::Epoll.enable(&refusal.to_string());
            } else if let Err(refusal) = check_glommio() {
                Fallback::OwnExecutor.enable(&refusal.to_string());
            }
        }
        IoMode::Glommio => {
            check_rings()?;
            check_glommio()?;
            Backend::Glommio.require();
        }
        IoMode::Uring => {
            check_rings()?;
            Backend::IoUring.require();
        }
        IoMode::Epoll => Fallback::Epoll.enable("--io epoll was given"),
    }
    Ok(())
}

/// Checks the limits of the process against what glommio needs in addition to the cores' io_uring rings. `None` means
/// unlimited.
fn glommio_fits(locked_bytes: Option<u64>, open_files: Option<u64>, cores: u16) -> Result<()> {
    if let Some(limit) = locked_bytes
        && limit < Backend::GLOMMIO_LOCKED_BYTES_MIN
    {
        return Err(Error::refused(format!(
            "glommio needs {} KiB of locked memory, and {} KiB are allowed: raise the limit with \
             `ulimit -l` (LimitMEMLOCK= under systemd)",
            Backend::GLOMMIO_LOCKED_BYTES_MIN >> 10,
            limit >> 10
        )));
    }

    // Connections and segments leave a quarter of the limit for everything else, and glommio may use half of that
    // quarter.
    let files_needed = 8 * Backend::GLOMMIO_FILES_PER_CORE * u64::from(cores);
    if let Some(limit) = open_files
        && limit < files_needed
    {
        return Err(Error::refused(format!(
            "glommio needs a limit of {files_needed} open files for {cores} cores, and the limit \
             is {limit}: raise it with `ulimit -n` (LimitNOFILE= under systemd)"
        )));
    }
    Ok(())
}

/// Creates a ring as a probe, since sandboxes and hardened kernels refuse io_uring.
fn probe_io_uring() -> Result<()> {
    match io_uring::IoUring::new(2) {
        Ok(ring) if ring.params().is_feature_ext_arg() => Ok(()),
        Ok(_) => Err(Error::refused(
            "this kernel's io_uring is too old: run Linux 5.15 or newer",
        )),
        Err(error) => Err(io_uring_error(&error)),
    }
}

fn io_uring_error(error: &std::io::Error) -> Error {
    match error.kind() {
        ErrorKind::PermissionDenied => Error::refused(
            "io_uring is forbidden here: set `sysctl kernel.io_uring_disabled=0` or, in a \
             container, use a seccomp profile that allows io_uring",
        ),
        ErrorKind::Unsupported => Error::refused(
            "this kernel has no io_uring: run Linux 5.15 or newer, or allow io_uring in the \
             sandbox",
        ),
        ErrorKind::OutOfMemory => locked_memory_error(None),
        _ => Error::refused(format!(
            "io_uring cannot be used ({error}): check the kernel and the sandbox"
        )),
    }
}

/// Checks that the cores' rings fit within the locked-memory limit (`RLIMIT_MEMLOCK`).
fn check_locked_memory(cores: u16) -> Result<()> {
    // The limit does not apply to root.
    if geteuid().is_root() {
        return Ok(());
    }
    locked_memory_fits(getrlimit(Resource::Memlock).current, cores)
}

fn locked_memory_fits(limit: Option<u64>, cores: u16) -> Result<()> {
    let needed = u64::from(cores) * Backend::LOCKED_BYTES_PER_CORE;
    match limit {
        Some(limit) if limit < needed => Err(locked_memory_error(Some((limit, needed)))),
        _ => Ok(()),
    }
}

fn locked_memory_error(sizes: Option<(u64, u64)>) -> Error {
    let sizes = sizes.map_or(String::new(), |(limit, needed)| {
        format!(
            " ({} KiB allowed, {} KiB needed)",
            limit >> 10,
            needed >> 10
        )
    });

    Error::refused(format!(
        "too little locked memory{sizes}: raise the limit with `ulimit -l` (LimitMEMLOCK= under \
         systemd), or give fewer --cores"
    ))
}

/// Raises the soft open-file limit to the hard limit if possible; returns the resulting limit.
pub fn open_files() -> Result<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return enough_files(current);
    }

    match setrlimit(
        Resource::Nofile,
        Rlimit {
            current: maximum,
            maximum,
        },
    ) {
        Ok(()) => enough_files(maximum),
        // Raising the limit is optional, because the current limit may be enough.
        Err(_) => enough_files(current),
    }
}

fn enough_files(limit: Option<u64>) -> Result<u64> {
    match limit {
        Some(limit) if limit < FILES_MIN => Err(Error::refused(format!(
            "only {limit} open files are allowed: raise the limit with `ulimit -n 65536` \
             (LimitNOFILE=65536 under systemd)"
        ))),
        limit => Ok(limit.unwrap_or(u64::MAX)),
    }
}

/// Returns the limit of S3 connections per core. All connections together get half of the open-file limit, so that
/// clients cannot use up the descriptors that segments and metadata need.
pub fn connections_per_core(open_files: u64, cores: u16) -> usize {
    let share = open_files / 2 / u64::from(cores.max(1));
    usize::try_from(share)
        .unwrap_or(usize::MAX)
        .clamp(CONNECTIONS_MIN, s3::limits::CONNECTIONS_PER_CORE)
}

/// Returns the number of segment files that the drives keep open, which is a quarter of the open-file limit.
/// Connections get half, and the last quarter is left for the metadata and the links between nodes.
pub fn open_segments(open_files: u64) -> usize {
    usize::try_from(open_files / 4)
        .map_or(OPEN_SEGMENTS_MAX, |quarter| quarter.min(OPEN_SEGMENTS_MAX))
}

/// An address that the node can listen on.
#[derive(Debug)]
pub struct FreePort {
    /// The address, with a real port in place of port 0.
    pub address: SocketAddr,
    /// Reserves a port that the kernel picked. Once this socket is closed, the kernel may give the port to another
    /// socket.
    pub reservation: Option<OwnedFd>,
}

/// Lets the kernel pick a port, and holds it with a socket that does not listen. Other sockets with SO_REUSEADDR, such
/// as the node's, can still bind the port by its number (socket(7)).
fn reserve_any_port(address: SocketAddr) -> std::io::Result<FreePort> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };

    let socket = rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &address)?;

    Ok(FreePort {
        address: rustix::net::getsockname(&socket)?.try_into()?,
        reservation: Some(socket),
    })
}

/// Checks that an address with a port other than 0 can be listened on.
///
/// The cores share a port through SO_REUSEPORT, which would silently give a second process of the same user a share of
/// the connections. This check therefore binds without that option. An immediate restart must work, so it tolerates two
/// cases:
/// - The kernel frees a ring's sockets some time after the process has exited, so a port that is in use is retried
///   briefly.
/// - Recently closed connections block a port for a minute, so a port without a listening socket counts as free.
fn probe_port(address: SocketAddr) -> std::io::Result<FreePort> {
    let mut attempts = 1;
    while let Err(error) = TcpListener::bind(address) {
        if error.kind() != ErrorKind::AddrInUse {
            return Err(error);
        }
        if !is_listened_on(address.port()) {
            break;
        }
        if attempts == PORT_ATTEMPTS {
            return Err(error);
        }

        attempts += 1;
        std::thread::park_timeout(PORT_PAUSE);
    }

    Ok(FreePort {
        address,
        reservation: None,
    })
}

/// Checks that an address can be listened on. If its port is 0, picks and reserves a free port. `flag` is the
/// command-line flag that an error tells the operator to change.
pub fn port(flag: &str, address: SocketAddr) -> Result<FreePort> {
    let bound = if address.port() == 0 {
        reserve_any_port(address)
    } else {
        probe_port(address)
    };

    match bound {
        Ok(bound) => Ok(bound),
        Err(error) => Err(match error.kind() {
            ErrorKind::AddrInUse => Error::refused(format!(
                "{address} is taken: give another {flag}, or find the process that listens there with `ss -ltnp`"
            )),
            ErrorKind::PermissionDenied => Error::refused(format!(
                "no permission to listen on {address}: give a port above 1023 with {flag}, or \
                 allow CAP_NET_BIND_SERVICE"
            )),
            ErrorKind::AddrNotAvailable => Error::refused(format!(
                "{address} is not an address of this machine: give another {flag}"
            )),
            _ => Error::refused(format!(
                "cannot listen on {address} ({error}): give another {flag}"
            )),
        }),
    }
}

/// Claims an address among the Hamster processes of this network namespace, until the returned socket is dropped.
///
/// There is a gap between the check in [`port`] and the moment at which the cores listen. A second node could pass the
/// same check in that gap, and the two nodes would then share the port's connections. The claim is an abstract Unix
/// socket (unix(7)), which the kernel releases when the process exits.
pub fn claim_port(flag: &str, address: SocketAddr) -> Result<Option<UnixListener>> {
    let name = format!("hamster/{address}");
    for _ in 0..PORT_ATTEMPTS {
        let bound = unix::SocketAddr::from_abstract_name(&name)
            .and_then(|socket| UnixListener::bind_addr(&socket));
        match bound {
            Ok(claim) => return Ok(Some(claim)),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                std::thread::park_timeout(PORT_PAUSE)
            }
            Err(error) => {
                tracing::warn!(%error, "cannot claim {address}: make sure that no other node is started with it");
                return Ok(None);
            }
        }
    }

    Err(Error::refused(format!(
        "{address} is taken by another hamster: give another {flag}"
    )))
}

/// Checks that a new node has room for its first files, in addition to the reserved free space.
pub fn space_for_new_node(data_dir: &Path) -> Result<()> {
    let space = Space::of(data_dir).map_err(|error| files::cannot("measure", data_dir, &error))?;
    let needed = space.reserve_bytes + FIRST_FILES_BYTES;
    if space.free_bytes >= needed {
        return Ok(());
    }

    Err(Error::refused(format!(
        "{} has {} MiB free, and this node needs {} MiB to start: use a larger file system",
        data_dir.display(),
        space.free_bytes >> 20,
        needed.div_ceil(1 << 20)
    )))
}

/// Whether some socket of this machine listens on a port, according to the kernel's tables (proc(5), `/proc/net/tcp`).
fn is_listened_on(port: u16) -> bool {
    const LISTEN: &str = "0A";
    ["/proc/net/tcp", "/proc/net/tcp6"]
        .iter()
        .any(|path| match std::fs::read_to_string(path) {
            // If the table can't be read, assume that the port is in use.
            Err(error) => error.kind() != ErrorKind::NotFound,
            Ok(table) => table.lines().skip(1).any(|line| {
                let mut fields = line.split_whitespace().skip(1);
                let local = fields.next();
                let state = fields.nth(1);
                let local_port = local
                    .and_then(|local| local.rsplit_once(':'))
                    .map(|(_, port)| port);
                state == Some(LISTEN) && local_port == Some(&format!("{port:04X}"))
            }),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listening_socket_makes_a_port_taken() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(is_listened_on(port));
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        drop(listener);
        assert!(!is_listened_on(port), "a connection alone does not count");
        drop(client);
    }

    #[test]
    fn a_taken_port_is_refused_by_address_and_flag() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let message = port("--s3", address).unwrap_err().to_string();
        assert!(
            message.contains(&address.to_string()) && message.contains("--s3"),
            "{message}"
        );
    }

    /// Regression: two nodes that started at the same moment both listened, and each got some of the requests.
    #[test]
    fn an_address_is_claimed_by_one_node_before_it_listens() {
        let free = port("--s3", "127.0.0.1:0".parse().unwrap()).unwrap();
        let address = free.address;
        let claim = claim_port("--s3", address).unwrap();
        assert!(
            claim_port("--s3", address)
                .unwrap_err()
                .to_string()
                .contains("taken by another hamster")
        );
        drop(claim);
        assert!(claim_port("--s3", address).unwrap().is_some());
    }

    /// Regression: the kernel picked the same port for another socket before the node listened, and the start failed.
    #[test]
    fn port_zero_becomes_a_port_that_stays_bound_until_the_node_listens() {
        let free = port("--s3", "127.0.0.1:0".parse().unwrap()).unwrap();
        assert_ne!(free.address.port(), 0);
        let other = rustix::net::socket_with(
            AddressFamily::INET,
            SocketType::STREAM,
            SocketFlags::CLOEXEC,
            None,
        )
        .unwrap();
        assert_eq!(
            rustix::net::bind(&other, &free.address),
            Err(rustix::io::Errno::ADDRINUSE)
        );
        TcpListener::bind(free.address).unwrap();
    }

    #[test]
    fn locked_memory_is_counted_per_core() {
        assert!(locked_memory_fits(None, 256).is_ok());
        let per_core = Backend::LOCKED_BYTES_PER_CORE;
        assert!(locked_memory_fits(Some(64 * per_core), 64).is_ok());
        let message = locked_memory_fits(Some(64 << 10), 2)
            .unwrap_err()
            .to_string();
        assert!(
            message.contains(&format!("64 KiB allowed, {} KiB needed", per_core >> 9))
                && message.contains("ulimit -l"),
            "{message}"
        );
    }

    #[test]
    fn glommio_needs_its_least_locked_memory_and_a_small_share_of_the_open_files() {
        assert!(glommio_fits(None, None, 256).is_ok());
        assert!(glommio_fits(Some(512 << 10), Some(1024), 32).is_ok());

        let locked_memory = glommio_fits(Some(256 << 10), None, 1).unwrap_err();
        assert!(locked_memory.to_string().contains("ulimit -l"));
        let open_files = glommio_fits(None, Some(1024), 33).unwrap_err();
        assert!(open_files.to_string().contains("ulimit -n"));
    }

    #[test]
    fn a_kernel_that_refuses_rings_is_distinguished_from_one_without() {
        let forbidden = io_uring_error(&std::io::Error::from_raw_os_error(1)).to_string();
        assert!(
            forbidden.contains("io_uring_disabled") && forbidden.contains("seccomp"),
            "{forbidden}"
        );
        let missing = io_uring_error(&std::io::Error::from_raw_os_error(38)).to_string();
        assert!(missing.contains("no io_uring"), "{missing}");
        let memory = io_uring_error(&std::io::Error::from_raw_os_error(12)).to_string();
        assert!(memory.contains("LimitMEMLOCK"), "{memory}");
    }

    #[test]
    fn too_few_open_files_are_refused() {
        assert!(enough_files(Some(64)).is_err());
        assert!(enough_files(None).is_ok());
    }

    #[test]
    fn connections_leave_half_of_the_open_files_to_the_store() {
        assert_eq!(connections_per_core(1024, 2), 256);
        assert_eq!(connections_per_core(FILES_MIN, 256), CONNECTIONS_MIN);
        assert_eq!(
            connections_per_core(u64::MAX, 1),
            s3::limits::CONNECTIONS_PER_CORE
        );
    }
}
