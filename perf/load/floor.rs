//! Measures the CPU time of the steps that no server can avoid for an object, each alone in a tight loop: hashing,
//! encryption, sockets and direct disk I/O. `perf/benchmark` adds them up to the floor of each scenario.

#![allow(clippy::disallowed_methods)]

use std::hint::black_box;
use std::io::{Error, Read, Result, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;

use engine::buf::Buf;
use engine::hash::{Md5, Sha256, crc32c, update_many, update_stitched};
use rustix::fs::OFlags;
use rustix::time::{ClockId, clock_gettime};

/// The most bytes of one system call.
const PIECE_BYTES: usize = 1 << 20;
/// The size of the file that is written and read.
const FILE_BYTES: usize = 256 << 20;
/// The bytes that stand in for the head of a request or a response.
const HEAD_BYTES: usize = 300;

/// The flags of `floor`.
#[derive(clap::Args)]
pub struct Flags {
    /// A directory on the disk to measure
    directory: PathBuf,
    /// Size of each object, bytes
    #[arg(long, default_value_t = 4096, value_parser = clap::value_parser!(u32).range(4096..))]
    size: u32,
    /// Bodies that one core can hash together
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=32))]
    streams: u8,
}

/// CPU seconds for one object.
#[derive(serde::Serialize)]
pub struct Report {
    /// MD5 and SHA-256, the faster of stitched and in SIMD lanes.
    hash: f64,
    /// CRC-32C.
    checksum: f64,
    /// The server's side of an upload, and of a download, over loopback.
    receive: f64,
    send: f64,
    /// Both sides of a transfer between nodes in large messages: AES-128-GCM twice, and loopback.
    forward: f64,
    /// Direct writes of 1 MiB, which small objects share, and direct reads.
    write: f64,
    read: f64,
}

fn thread_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Returns this thread's CPU seconds for each of `count` calls.
fn cost(count: usize, mut step: impl FnMut(usize) -> Result<()>) -> Result<f64> {
    let before = thread_seconds();
    (0..count).try_for_each(&mut step)?;
    Ok((thread_seconds() - before) / count as f64)
}

/// Returns the CPU seconds per byte of a computation over `bytes` bytes.
fn per_byte(bytes: usize, mut step: impl FnMut()) -> Result<f64> {
    let each = cost((128 << 20) / bytes, |_| {
        step();
        Ok(())
    });
    Ok(each? / bytes as f64)
}

fn hash(piece: &[u8], streams: usize) -> Result<f64> {
    let mut md5s = vec![Md5::new(); streams];
    let mut sha256s = vec![Sha256::new(); streams];
    let in_lanes = per_byte(streams * piece.len(), || {
        update_many(
            &mut md5s.iter_mut().collect::<Vec<_>>(),
            &vec![piece; streams],
        );
        update_many(
            &mut sha256s.iter_mut().collect::<Vec<_>>(),
            &vec![piece; streams],
        );
    })?;
    let stitched = match (&mut md5s[..], &mut sha256s[..]) {
        ([a, b, ..], [c, d, ..]) => per_byte(2 * piece.len(), || {
            update_stitched([(a, c, piece), (b, d, piece)])
        })?,
        (md5, sha256) => per_byte(piece.len(), || {
            update_stitched([(&mut md5[0], &mut sha256[0], piece)])
        })?,
    };
    Ok(in_lanes.min(stitched))
}

/// Returns the CPU seconds per byte of encrypting TLS records. Decrypting costs the same.
fn encrypt() -> Result<f64> {
    use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
    let key = LessSafeKey::new(
        UnboundKey::new(&AES_128_GCM, &[1; 16]).map_err(|_| Error::other("no AES key"))?,
    );
    let mut record = vec![0; 16 << 10];
    per_byte(record.len(), || {
        black_box(
            key.seal_in_place_separate_tag(
                Nonce::assume_unique_for_key([0; 12]),
                Aad::empty(),
                &mut record,
            )
            .is_ok(),
        );
    })
}

/// Returns the CPU seconds of the sender and of the receiver for messages of `size` bytes that are each answered. Up to
/// `batch` connections are served in turn, as on a busy server that does not sleep between requests.
fn transfer(size: usize, batch: usize) -> Result<(f64, f64)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let count = ((512 << 20) / size).min(20_000) / batch + 1;
    let connect = |_| {
        let pair = (
            TcpStream::connect(listener.local_addr()?)?,
            listener.accept()?.0,
        );
        pair.0
            .set_nodelay(true)
            .and(pair.1.set_nodelay(true))
            .map(|()| pair)
    };
    let (near, far): (Vec<_>, Vec<_>) = (0..batch).map(connect).collect::<Result<_>>()?;
    let pieces = move || {
        (0..size)
            .step_by(PIECE_BYTES)
            .map(move |at| PIECE_BYTES.min(size - at))
    };
    let receiver = std::thread::spawn(move || {
        let mut buffer = vec![0; PIECE_BYTES];
        cost(count * batch, |turn| {
            let mut socket = &far[turn % batch];
            pieces().try_for_each(|length| socket.read_exact(&mut buffer[..length]))?;
            socket.write_all(&buffer[..HEAD_BYTES])
        })
    });
    let mut buffer = vec![1; PIECE_BYTES];
    let sent = cost(count * batch, |turn| {
        let mut socket = &near[turn % batch];
        if turn >= batch {
            socket.read_exact(&mut buffer[..HEAD_BYTES])?;
        }
        pieces().try_for_each(|length| socket.write_all(&buffer[..length]))
    })?;
    Ok((
        sent,
        receiver
            .join()
            .map_err(|_| Error::other("the receiver panicked"))??,
    ))
}

/// Returns the CPU seconds per byte of direct writes, and of direct reads of `length` bytes. Reads are submitted
/// `batch` at a time.
async fn disk(directory: PathBuf, length: usize, batch: usize) -> Result<(f64, f64)> {
    let path = directory.join("floor");
    let file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .custom_flags(OFlags::DIRECT.bits().cast_signed())
        .open(&path)?;
    let reader = engine::io::File::open(&path).await;
    std::fs::remove_file(&path)?;
    rustix::fs::fallocate(
        &file,
        rustix::fs::FallocateFlags::empty(),
        0,
        FILE_BYTES as u64,
    )?;
    let mut buf = Buf::with_capacity(PIECE_BYTES);
    buf.extend_from_slice(&vec![1; PIECE_BYTES]);
    let write = cost(FILE_BYTES / PIECE_BYTES, |piece| {
        file.write_all_at(&buf, (piece * PIECE_BYTES) as u64)
    })?;
    let reader = std::rc::Rc::new(reader?);
    let count = (FILE_BYTES / length).min(8192) / batch;
    let before = thread_seconds();
    let read = |task: usize| {
        let reader = reader.clone();
        engine::io::spawn(async move {
            for turn in 0..count {
                reader
                    .read_at(((task * count + turn) * length) as u64, length)
                    .await?;
            }
            Result::Ok(())
        })
    };
    for task in (0..batch).map(read).collect::<Vec<_>>() {
        task.await.transpose()?;
    }
    Ok((
        write / PIECE_BYTES as f64,
        (thread_seconds() - before) / (count * batch * length) as f64,
    ))
}

/// Measures all steps.
pub async fn run(
    Flags {
        directory,
        size,
        streams,
    }: Flags,
) -> Result<Report> {
    let size = size as usize;
    let streams = usize::from(streams);
    let piece = vec![1; size.min(64 << 10)];
    let bytes = size as f64;
    let (send, receive) = transfer(size, streams)?;
    let (bulk_send, bulk_receive) = transfer(PIECE_BYTES, 2)?;
    let (write, read) = disk(
        directory,
        size.min(PIECE_BYTES).next_multiple_of(4096),
        streams,
    )
    .await?;
    Ok(Report {
        hash: bytes * hash(&piece, streams)?,
        checksum: bytes * per_byte(piece.len(), || _ = black_box(crc32c(black_box(&piece))))?,
        receive,
        send,
        forward: bytes * (2.0 * encrypt()? + (bulk_send + bulk_receive) / PIECE_BYTES as f64),
        write: bytes * write,
        read: bytes * read,
    })
}
