//! Fuzzes the frames of the cluster port and the similarly framed records in a node's files. A frame header never
//! requests more memory than its limit, encoded messages decode, and a flipped bit is always detected.
#![no_main]

use std::path::Path;

use engine::transport::wire::{self, Fault, HEAD_BYTES, Head};
use hamster_fuzz::{Source, bounded, crc32c, put_u32};
use hamster_node::cluster::{CALL_BYTES_MAX, Hello, MemberList, RpcError, RpcKind, encode};
use hamster_node::data_dir::record;
use libfuzzer_sys::fuzz_target;
use prost::Message;

const KIND: record::RecordType = record::RecordType {
    tag: *b"fuzz",
    version: 3,
};

/// Reads one frame and its body, as a stream reader would.
fn read(bytes: &[u8]) -> Result<(RpcKind, &[u8]), Fault> {
    let (head, rest) = bytes.split_first_chunk::<HEAD_BYTES>().ok_or(Fault::Body)?;
    let head = Head::decode(*head, CALL_BYTES_MAX)?;
    assert!(head.length <= CALL_BYTES_MAX);
    let body = rest.get(..head.length).ok_or(Fault::Body)?;
    head.check(body)?;
    Ok((wire::kind(head.kind)?, body))
}

fn message<M: Message + Default + PartialEq>(kind: RpcKind, body: &[u8]) {
    let Ok(message) = bounded(512 * body.len() + 4096, || M::decode(body)) else {
        return;
    };
    let frame = encode(kind, &message);
    if frame.len() > HEAD_BYTES + CALL_BYTES_MAX {
        return;
    }
    let (found, body) = read(&frame).expect("our own frame can be read");
    assert!(found == kind && M::decode(body).is_ok_and(|again| again == message));
    assert_eq!(crc32c(&[&frame[..12], body]).to_le_bytes(), frame[12..16]);
}

fn raw(mut frame: Vec<u8>, at: usize, bit: u8) {
    let _ = read(&frame);
    if frame.len() < HEAD_BYTES {
        return;
    }
    frame[..4].copy_from_slice(b"HMCP");
    frame[4..6].copy_from_slice(&wire::VERSION.to_le_bytes());
    let body = frame.len() - HEAD_BYTES;
    put_u32(&mut frame, 8, body as u32);
    let sum = crc32c(&[&frame[..12], &frame[HEAD_BYTES..]]);
    put_u32(&mut frame, 12, sum);
    match read(&frame) {
        Ok((kind, found)) => {
            assert!(found == &frame[HEAD_BYTES..] && kind as u16 == u16::from(frame[6]))
        }
        Err(error) => assert!(matches!(error, Fault::Kind(_) | Fault::TooLong(_))),
    }
    let at = at % frame.len();
    frame[at] ^= 1 << bit;
    assert!(read(&frame).is_err());
}

fn file_record(mut bytes: Vec<u8>, at: usize, bit: u8) {
    let decode = |bytes: &[u8]| record::decode::<Hello>(KIND, bytes, Path::new("r"));
    let _ = decode(&bytes);
    if bytes.len() < 20 {
        return;
    }
    bytes[..8].copy_from_slice(b"HMSRfuzz");
    let body = bytes.len() - 20;
    put_u32(&mut bytes, 12, body as u32);
    let sum = crc32c(&[&bytes[..16], &bytes[20..]]);
    put_u32(&mut bytes, 16, sum);
    if let Ok(hello) = decode(&bytes) {
        assert!(decode(&record::encode(KIND, &hello)).is_ok_and(|again| again == hello));
    }
    let at = at % bytes.len();
    bytes[at] ^= 1 << bit;
    assert!(decode(&bytes).is_err());
}

fuzz_target!(|data: &[u8]| {
    let mut source = Source(data);
    let choice = source.byte();
    let at = usize::from(source.u16());
    let bit = source.byte() % 8;
    let rest = source.rest();
    match choice % 5 {
        0 => message::<Hello>(RpcKind::Hello, rest),
        1 => message::<RpcError>(RpcKind::Error, rest),
        2 => message::<MemberList>(RpcKind::MemberList, rest),
        3 => raw(rest.to_vec(), at, bit),
        _ => file_record(rest.to_vec(), at, bit),
    }
});
