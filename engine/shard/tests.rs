use super::request::WrittenExtent;
use super::test_harness::{on_one_core, pattern};
use super::*;
use crate::blob::read::read_to_vec;
use crate::buf::Buf;
use crate::error::Error;
use crate::format::BlobHeader;
use crate::frame::{BlockId, close_block, framed_len};
use crate::hash::Ranges;
use crate::limits::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, EXTENT_BYTES, PIECE_BLOCKS};
use crate::placement::Profile;

#[test]
fn a_cancelled_reservation_is_released() {
    on_one_core(|shards| async move {
        for wait_ms in [0, 1, 2, 5, 20] {
            let drive = shards.first_drive();
            let reserve = drive.reserve(5, EXTENT_BYTES);
            let wait = std::time::Duration::from_millis(wait_ms);
            let _ = crate::io::timeout(wait, reserve).await;
        }
        // Operations are executed in order of arrival, so the last one has seen all before it.
        let place = shards
            .first_drive()
            .reserve(5, 4096)
            .await
            .expect("reserved");
        drop(place);
        crate::io::sleep(std::time::Duration::from_millis(50)).await;
        shards.home().release_leases();
        assert_eq!(shards.home().segments().stats().extent_live_bytes, 0);
    });
}

/// Regression: a PUT of 400 MB crashed two of three nodes, because pieces were split at another node's extent
/// boundaries.
#[test]
fn a_piece_may_cross_the_end_of_an_extent() {
    on_one_core(|shards| async move {
        let payload = pattern(5 * PIECE_BLOCKS * BLOCK_PAYLOAD_BYTES + 1000);
        let data_id = DataId([1; 16]);
        let mut framed = vec![0; framed_len(payload.len() as u64) as usize];
        for (block, payload) in payload.chunks(BLOCK_PAYLOAD_BYTES).enumerate() {
            let area = &mut framed[block * BLOCK_BYTES..];
            area[..payload.len()].copy_from_slice(payload);
            close_block(
                area,
                payload.len(),
                None,
                BlockId {
                    data_id,
                    shard: 0,
                    block: block as u32,
                },
            );
        }
        let mut writer = LocalWriter::new(&shards.first_drive(), 5, 0, None);
        let holder = shards.budget().holder();
        let piece = PIECE_BLOCKS * BLOCK_BYTES;
        let (first, rest) = framed.split_at(piece / 4);
        for part in std::iter::once(first).chain(rest.chunks(piece)) {
            let mut buf = Buf::with_capacity(part.len());
            buf.extend_from_slice(part);
            let blocks = Blocks {
                buf,
                held: None,
                unhashed: Ranges::new(),
            };
            writer
                .append(&holder, 2 * piece as u64, blocks, part.len())
                .await
                .expect("appended");
        }
        writer.flush().await.expect("written");
        let one_block = || {
            let mut buf = Buf::with_capacity(BLOCK_BYTES);
            buf.set_len(BLOCK_BYTES);
            Blocks {
                buf,
                held: None,
                unhashed: Ranges::new(),
            }
        };
        let mut short = LocalWriter::new(&shards.first_drive(), 5, 1, Some(BLOCK_BYTES as u64));
        short
            .append(&holder, piece as u64, one_block(), BLOCK_BYTES)
            .await
            .expect("announced");
        assert!(
            short
                .append(&holder, piece as u64, one_block(), BLOCK_BYTES)
                .await
                .is_err(),
            "not announced"
        );
        let profile = Profile { k: 1, m: 0 };
        let size = payload.len() as u64;
        writer
            .finish(BlobHeader {
                data_id,
                partition: 5,
                k: 1,
                payload_bytes: size,
                ..BlobHeader::default()
            })
            .await
            .expect("stored");
        let blob = BlobRef {
            data_id,
            partition: 5,
            profile,
            codec: 0,
            size,
        };
        let found = read_to_vec(
            &shards,
            &[shards.clone().into()],
            blob,
            None,
            0..size,
            usize::MAX,
        )
        .await;
        assert!(found.expect("read") == payload);
    });
}

#[test]
fn foreign_and_overfilled_reservations_are_not_published() {
    on_one_core(|shards| async move {
        let mut place = shards
            .first_drive()
            .reserve(5, 4096)
            .await
            .expect("reserved");
        place.store = 3;
        let extent = WrittenExtent {
            space: place,
            header: BlobHeader::default(),
            length: 40,
        };
        assert!(matches!(
            shards.first_drive().publish(5, vec![extent]).await,
            Err(Error::Invalid(_))
        ));
        let place = shards
            .first_drive()
            .reserve(5, 4096)
            .await
            .expect("reserved");
        let extent = WrittenExtent {
            space: place,
            header: BlobHeader::default(),
            length: 5000,
        };
        assert!(matches!(
            shards.first_drive().publish(5, vec![extent]).await,
            Err(Error::Invalid(_))
        ));
        shards.home().release_leases();
        assert_eq!(shards.home().segments().stats().extent_live_bytes, 0);
    });
}

#[test]
fn deleting_a_blob_that_is_not_stored_is_not_an_error() {
    on_one_core(|shards| async move {
        shards
            .first_drive()
            .delete(5, vec![DataId([1; 16])])
            .await
            .expect("nothing to do");
        assert_eq!(
            shards
                .first_drive()
                .locate(5, DataId([1; 16]), 0, Hold::Extents)
                .await
                .unwrap_err(),
            Error::NotFound
        );
    });
}

/// Regression: peers took its response to mean that the blob was still in flight, and never checked the blob again.
#[test]
fn an_incarnation_refuses_in_flight_queries_about_another() {
    on_one_core(|shards| async move {
        shards.set_incarnation(2);
        let id = |incarnation, count| {
            DataId(
                Origin {
                    node: 1,
                    incarnation,
                    core: 0,
                }
                .id(count),
            )
        };
        let held = id(2, 0);
        let released = id(2, 1);
        let _guard = shards.0.in_flight.track(held);
        assert_eq!(
            shards.filter_in_flight(vec![held, released]).await,
            Ok(vec![held])
        );
        for other in [1, 3] {
            assert!(matches!(
                shards.filter_in_flight(vec![held, id(other, 0)]).await,
                Err(Error::Busy(_))
            ));
        }
    });
}
