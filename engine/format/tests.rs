use proptest::prelude::*;

use super::*;
use crate::error::{Corrupt, Error};
use crate::hash::crc32c;
use crate::ids::DataId;

const SALT: Salt = Salt {
    segment: 7,
    reuse_nonce: 3,
};

fn sample() -> RecordHeader {
    RecordHeader {
        kind: RecordKind::Blob,
        blob: BlobHeader {
            data_id: DataId([0x11; 16]),
            shard: 2,
            k: 4,
            m: 2,
            codec: 1,
            partition: 4095,
            extent: 9,
            last: true,
            blocks: 3,
            payload_bytes: 0x0102_0304_0506,
            created_ms: 1_700_000_000_000,
        },
        body_bytes: 1234,
        body_crc: 0xdead_beef,
        batch: 5,
        batch_bytes: 8192,
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn a_record_header_has_these_bytes() {
    let mut bytes = [0; HEADER_BYTES];
    sample().encode(SALT, &mut bytes);
    assert!(bytes[72..].iter().all(|byte| *byte == 0));
    assert_eq!(
        hex(&bytes[..72]),
        "484d5243010102008d65171eefbeadde1111111111111111111111111111111102040201ff0f090003000000d2040000\
         06050403020100000068e5cf8b0100000500000000200000"
    );
}

#[test]
fn a_segment_header_has_these_bytes() {
    let header = SegmentHeader {
        segment: 7,
        reuse_nonce: 3,
        core: 1,
        length: 1 << 26,
        created_ms: 1_700_000_000_000,
    };
    let bytes = header.encode();
    assert_eq!(SegmentHeader::decode(&bytes), Ok(header));
    assert_eq!(
        hex(&bytes[..40]),
        "484d5347010000008f4e524307000000030000000100000000000004000000000068e5cf8b010000"
    );
}

#[test]
fn a_footer_has_these_bytes() {
    let entries = [
        SegmentEntry {
            data_id: DataId([1; 16]),
            shard: 1,
            extent: 2,
            last: true,
            record: 4096,
            kind: EntryKind::Blob { length: 5 },
        },
        SegmentEntry::tombstone(
            Tombstone {
                data_id: DataId([2; 16]),
                oldest: 3,
                newest: 4,
            },
            8192,
        ),
        SegmentEntry {
            data_id: DataId([3; 16]),
            shard: 0,
            extent: 1,
            last: false,
            record: 8200,
            kind: EntryKind::Publish(Publish {
                segment: 9,
                offset: 65536,
                length: 77,
            }),
        },
    ];
    let bytes = encode_entries(&entries);
    assert_eq!(
        hex(&bytes),
        "0101010101010101010101010101010101010200010000000002000005000000000000000000000002020202020202020202\
         0202020202020200000000000000000400000000000003000000040000000303030303030303030303030303030303000100\
         00000000010400004d0000000900000000200000"
    );
    assert_eq!(decode_entries(&bytes).as_deref(), Ok(&entries[..]));
    let trailer = FooterTrailer {
        salt: SALT,
        entries: 3,
        offset: 12288,
        entries_crc: crc32c(&bytes),
        last_batch: 0,
    };
    let encoded = trailer.encode();
    assert_eq!(FooterTrailer::decode(&encoded, SALT, 1 << 20), Ok(trailer));
    assert_eq!(
        hex(&encoded[..36]),
        "484d465401000000de8f94f0070000000300000003000000003000000000000046b80ffd"
    );
    let closed = FooterTrailer {
        last_batch: 0x0102,
        ..trailer
    };
    let encoded = closed.encode();
    assert_eq!(FooterTrailer::decode(&encoded, SALT, 1 << 20), Ok(closed));
    assert_eq!(hex(&encoded[36..40]), "02010000");
}

#[test]
fn a_trailer_of_another_use_of_the_file_does_not_count_and_one_beyond_the_file_is_damaged() {
    let trailer = FooterTrailer {
        salt: SALT,
        entries: 3,
        offset: 12288,
        entries_crc: 0,
        last_batch: 0,
    };
    let other = Salt {
        segment: 7,
        reuse_nonce: 4,
    };
    assert_eq!(
        FooterTrailer::decode(&trailer.encode(), other, 1 << 20),
        Err(Corrupt::Magic.into())
    );
    let far = FooterTrailer {
        entries: u32::MAX,
        ..trailer
    };
    assert_eq!(
        FooterTrailer::decode(&far.encode(), SALT, 1 << 20),
        Err(Corrupt::Field("footer offset").into())
    );
}

#[test]
fn a_header_of_another_segment_or_reuse_nonce_is_refused() {
    let mut bytes = [0; HEADER_BYTES];
    sample().encode(SALT, &mut bytes);
    assert_eq!(RecordHeader::decode(&bytes, SALT), Ok(sample()));
    for salt in [
        Salt { segment: 8, ..SALT },
        Salt {
            reuse_nonce: 4,
            ..SALT
        },
    ] {
        assert_eq!(
            RecordHeader::decode(&bytes, salt),
            Err(Corrupt::Header.into())
        );
    }
}

#[test]
fn an_encrypted_record_an_unknown_kind_and_a_later_version_are_unsupported_not_corrupt() {
    for (at, value) in [(6, 1), (6, 0x80), (5, 9), (4, 2)] {
        let mut bytes = [0; HEADER_BYTES];
        sample().encode(SALT, &mut bytes);
        bytes[at] = value;
        RecordHeader::put_in_batch(&mut bytes, SALT, 5, 8192);
        assert!(
            matches!(
                RecordHeader::decode(&bytes, SALT),
                Err(Error::Unsupported(_))
            ),
            "{at}"
        );
    }
}

#[test]
fn zero_bytes_of_the_header_are_ignored_because_they_may_get_a_meaning_later() {
    let mut bytes = [0; HEADER_BYTES];
    sample().encode(SALT, &mut bytes);
    bytes[90] = 1;
    RecordHeader::put_in_batch(&mut bytes, SALT, 5, 8192);
    assert_eq!(RecordHeader::decode(&bytes, SALT), Ok(sample()));
}

#[test]
fn a_body_is_checked_for_length_and_content() {
    let mut header = sample();
    header.body_bytes = 4;
    header.body_crc = crc32c(b"abcd");
    assert_eq!(header.check_body(b"abcdefg"), Ok(&b"abcd"[..]));
    assert_eq!(header.check_body(b"abc"), Err(Corrupt::Short));
    assert_eq!(header.check_body(b"abce"), Err(Corrupt::Body));
}

fn any_header() -> impl Strategy<Value = RecordHeader> {
    let blob = (
        any::<[u8; 16]>(),
        any::<[u8; 4]>(),
        any::<(u16, u16, bool)>(),
        any::<(u32, u64, u64)>(),
    );
    (
        0..3usize,
        blob,
        0..=262_144u32,
        any::<(u32, u32)>(),
        0..=256u32,
    )
        .prop_map(
            |(
                kind,
                (id, bytes, (partition, extent, last), (blocks, payload_bytes, created_ms)),
                body,
                crc,
                pages,
            )| {
                RecordHeader {
                    kind: [RecordKind::Blob, RecordKind::Delete, RecordKind::Publish][kind],
                    blob: BlobHeader {
                        data_id: DataId(id),
                        shard: bytes[0],
                        k: bytes[1],
                        m: bytes[2],
                        codec: bytes[3],
                        partition,
                        extent,
                        last,
                        blocks,
                        payload_bytes,
                        created_ms,
                    },
                    body_bytes: body,
                    body_crc: crc.0,
                    batch: crc.1,
                    batch_bytes: pages * 4096,
                }
            },
        )
}

proptest! {
    #[test]
    fn headers_decode_to_what_was_encoded(header in any_header(), segment: u32, reuse_nonce: u32) {
        let mut bytes = [0; HEADER_BYTES];
        let salt = Salt { segment, reuse_nonce };
        header.encode(salt, &mut bytes);
        prop_assert_eq!(RecordHeader::decode(&bytes, salt), Ok(header));
    }

    #[test]
    fn any_flipped_bit_of_a_header_is_detected(header in any_header(), bit in 0..HEADER_BYTES * 8) {
        let mut bytes = [0; HEADER_BYTES];
        header.encode(SALT, &mut bytes);
        bytes[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(RecordHeader::decode(&bytes, SALT).is_err());
    }

    #[test]
    fn decoders_survive_any_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = RecordHeader::decode(&bytes, SALT);
        let _ = SegmentHeader::decode(&bytes);
        let _ = FooterTrailer::decode(&bytes, SALT, 1 << 20);
        let _ = decode_entries(&bytes);
        let _ = Publish::decode(&bytes);
        let _ = decode_tombstones(&bytes).map(Iterator::count);
    }

    #[test]
    fn tombstones_and_publishes_decode_to_what_was_encoded(
        ids in proptest::collection::vec(any::<([u8; 16], u32, u32)>(), 0..20), segment: u32, units: u32, length: u32,
    ) {
        let tombstones: Vec<Tombstone> =
            ids.into_iter().map(|(id, oldest, newest)| Tombstone { data_id: DataId(id), oldest, newest }).collect();
        let bytes = encode_tombstones(&tombstones);
        let back: Vec<Tombstone> = decode_tombstones(&bytes).expect("whole").collect();
        prop_assert_eq!(back, tombstones);
        let publish = Publish { segment, offset: u64::from(units) * 8, length };
        prop_assert_eq!(Publish::decode(&publish.encode()), Ok(publish));
    }
}

fn log_summary() -> LogSummary {
    let entry = SegmentEntry {
        data_id: crate::ids::DataId([7; 16]),
        shard: 1,
        extent: 0,
        last: true,
        record: 4096,
        kind: EntryKind::Blob { length: 300 },
    };
    LogSummary {
        salt: Salt {
            segment: 5,
            reuse_nonce: 6,
        },
        inode: 9,
        length: 1 << 20,
        tail: 8192,
        entries: vec![entry],
    }
}

#[test]
fn a_summary_has_these_bytes() {
    let encoded = encode_summary(3, &[log_summary()]);
    let hex: String = encoded.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = [
        "484d535901000000091a225d0300000070000000000000000000000000000000",
        "05000000060000000900000000000000000010000000000000200000000000000100000000000000",
        "070707070707070707070707070707070101000001000000000200002c0100000000000000000000",
    ];
    assert_eq!(hex, expected.concat());
}

#[test]
fn a_summary_that_is_changed_cut_or_of_another_store_is_refused() {
    let logs = [log_summary(), log_summary()];
    let encoded = encode_summary(3, &logs);
    assert_eq!(decode_summary(3, &encoded).as_deref(), Ok(&logs[..]));
    assert!(decode_summary(4, &encoded).is_err());
    for position in 0..encoded.len() {
        assert!(decode_summary(3, &encoded[..position]).is_err());
        let mut changed = encoded.clone();
        changed[position] ^= 0x10;
        let is_reserved = (5..8).contains(&position);
        assert_eq!(decode_summary(3, &changed).is_ok(), is_reserved);
    }
}
