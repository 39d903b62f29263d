//! Forwards TCP connections with a fixed delay, for kernels without netem. It delays bytes but not TCP's
//! acknowledgements, so it shows the limits of an application's windows and round trips, and not those of socket
//! buffers.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{ErrorKind, Result, Write};
use std::net::SocketAddr;
use std::time::Duration;

use engine::io::{self, Listener, Stream, now};
use futures_lite::future::try_zip;

/// The most bytes of one read.
const PIECE_BYTES: usize = 256 << 10;
/// The most pieces on their way in one direction of a connection.
const PIECES_MAX: usize = 1024;

/// The flags of `relay`.
#[derive(clap::Args)]
pub struct Flags {
    /// Address to listen on
    listen: SocketAddr,
    /// Address to forward to
    target: SocketAddr,
    /// Delay in each direction, microseconds
    #[arg(long, default_value_t = 2500)]
    delay_us: u64,
}

/// Forwards one direction until its end. The borrows last only for a poll, so both directions share the streams.
async fn forward(from: &RefCell<Stream>, to: &RefCell<Stream>, delay: Duration) -> Result<()> {
    let (sender, pieces) = flume::bounded(PIECES_MAX);
    let read = async {
        let mut buffer = vec![0; PIECE_BYTES];
        loop {
            let count = poll_fn(|cx| from.borrow_mut().poll_read(cx, &mut buffer)).await?;
            if sender
                .send_async((now() + delay, buffer[..count].to_vec()))
                .await
                .is_err()
                || count == 0
            {
                return Result::Ok(());
            }
        }
    };
    let write = async {
        while let Ok((due, piece)) = pieces.recv_async().await {
            if due > now() {
                io::sleep(due - now()).await;
            }
            // The end of either direction ends the connection.
            let mut rest = Some(&piece[..])
                .filter(|rest| !rest.is_empty())
                .ok_or(ErrorKind::UnexpectedEof)?;
            while !rest.is_empty() {
                rest = &rest[poll_fn(|cx| to.borrow_mut().poll_write(cx, rest)).await?..];
            }
        }
        Ok(())
    };
    try_zip(read, write).await.map(drop)
}

/// Prints a line once it listens, and then runs until it is killed.
pub async fn run(
    Flags {
        listen,
        target,
        delay_us,
    }: Flags,
) -> Result<()> {
    let listener = Listener::bind(listen)?;
    let delay = Duration::from_micros(delay_us);
    writeln!(std::io::stdout(), "listening on {}", listener.local_addr()?)?;
    loop {
        let near = RefCell::new(listener.accept().await?);
        // A failure closes both connections, which is how their owners learn of it.
        io::spawn(async move {
            let far = RefCell::new(Stream::connect(target).await?);
            try_zip(forward(&near, &far, delay), forward(&far, &near, delay)).await
        });
    }
}
