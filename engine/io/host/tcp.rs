//! Creates and polls TCP sockets.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, listen, socket_with, sockopt};

use super::os::limit_unsent;

/// Maximum number of connections that wait to be accepted.
const BACKLOG: i32 = 1024;
/// The flags of every socket.
pub const FLAGS: SocketFlags = SocketFlags::NONBLOCK.union(SocketFlags::CLOEXEC);

/// Approximate limit on the bytes that a connection leaves unsent in the kernel. Without a limit, the kernel buffers
/// 2.5 MiB for a client that reads nothing. Thousands of such clients would exhaust the kernel's TCP memory and slow
/// down all connections. Bytes in flight to the client are not limited, so high latency does not reduce throughput.
pub const UNSENT_BYTES: libc::c_int = 128 << 10;

/// Creates a non-blocking socket of the family of `address`.
pub fn open(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    Ok(socket_with(family, SocketType::STREAM, FLAGS, None)?)
}

/// Listens on `address`, which other cores may share.
pub fn listen_on(address: SocketAddr) -> io::Result<OwnedFd> {
    let socket = open(address)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    bind(&socket, &address)?;

    // Accepted sockets inherit both options.
    sockopt::set_tcp_nodelay(&socket, true)?;
    limit_unsent(&socket, UNSENT_BYTES)?;

    listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// Returns whether `socket` is ready for `event`, without waiting. A failed poll counts as ready,
/// because the read or write that follows reports the error.
pub fn is_ready(socket: impl AsFd, event: PollFlags) -> bool {
    let mut polled = [PollFd::new(&socket, event)];
    poll(&mut polled, Some(&Timespec::default())) != Ok(0)
}
