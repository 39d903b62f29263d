//! Fuzzes the row keys and values of the metadata store. Decoded rows survive a round trip, re-encoding is stable, and
//! decoding uses memory proportional to the row's size.
#![no_main]

use hamster_fuzz::bounded;
use libfuzzer_sys::fuzz_target;
use raft::fuzz::AppliedState;
use raft::state::key::{self, RowKey};
use raft::state::record::{
    BlobRecord, BucketRecord, CensusRecord, ChangeLog, ConsumerRecord, DeferredRecord, EventRecord,
    IndexRecord, KeyRecord, MemberRecord, PartRecord, ReclaimRecord, Record, ScrubRecord,
    SettingsRecord, TargetRecord, UploadRecord, UsageRecord, VersionKind, VersionRecord,
};

fn record<T: Record + PartialEq>(row: &[u8]) -> Option<T> {
    // The smallest element of a repeated field is two bytes on disk and some 150 in memory.
    let record = bounded(512 * row.len() + 4096, || T::from_row(row).ok())?;
    let written = record.to_row();
    let again = T::from_row(&written).expect("ours decodes");
    assert!(again == record, "a {} changed in the round trip", T::NAME);
    assert_eq!(again.to_row(), written);
    assert_eq!(written.len(), 1 + record.encoded_len());
    Some(record)
}

fn version(row: &[u8]) {
    let Some(version) = record::<VersionRecord>(row) else {
        return;
    };
    let blobs_bytes = version
        .blobs
        .iter()
        .map(|blob| u128::from(blob.size))
        .sum::<u128>();
    assert_eq!(
        blobs_bytes,
        if version.has_blob_list {
            0
        } else {
            u128::from(version.size)
        }
    );
    assert_eq!(
        version.is_delete_marker(),
        version.kind() == VersionKind::DeleteMarker
    );
    assert!(
        version
            .checksum
            .as_ref()
            .is_none_or(|checksum| checksum.value().is_some())
    );
}

fn row_key(row: &[u8]) {
    let Ok(parts) = key::decode(row) else { return };
    let again = match parts {
        RowKey::Cluster(name) => [&[key::TAG_CLUSTER], name].concat(),
        RowKey::Audit(rest) => [&[key::TAG_AUDIT], rest].concat(),
        RowKey::Bucket(name) => key::bucket(name).expect("it was checked"),
        RowKey::Newest(name) => name.newest(),
        RowKey::Version(name, id) => name.version(id),
        RowKey::VersionPart(name, id, position) => name.version_part(id, position),
        RowKey::Index => key::decode_index(row)
            .map(|(group, id)| key::index(&group, id))
            .expect("it was checked"),
        RowKey::Census(number) => key::census(number),
        RowKey::Null(name) => name.null(),
        RowKey::Alias(name, alias) => name.alias(alias),
        RowKey::Upload(name, id) => name.upload(id),
        RowKey::Part(name, id, number) => name.part(id, number),
        RowKey::Credential(name) => [&[key::TAG_CREDENTIAL], name].concat(),
        RowKey::UndoRecord(name, second) => name.undo_record(second),
        RowKey::RetainedBlob(name, version, position) => name.retained_blob(version, position),
        RowKey::Reclaim(id) => key::reclaim(id),
        RowKey::Event(bucket, sequence) => key::event(bucket, sequence),
        RowKey::Deferred(consumer, state, name, id) => {
            key::deferred_version(consumer, state, name, id)
        }
    };
    assert_eq!(again, row, "{parts:?}");
    let end = key::prefix_end(row);
    assert!(row < &end[..] && end.len() <= row.len());
    assert!(
        [row, &[0xff; 3]].concat() < end,
        "a row with this prefix sorts after the end"
    );
}

fn mark(row: &[u8]) {
    let Ok(mark) = bounded(64 * row.len() + 4096, || AppliedState::from_row(row)) else {
        return;
    };
    let written = mark.to_row();
    assert_eq!(AppliedState::from_row(&written).as_ref(), Ok(&mark));
    assert!(AppliedState::from_row(&[&written[..], &[0]].concat()).is_err());
}

fuzz_target!(|data: &[u8]| {
    let Some((choice, row)) = data.split_first() else {
        return;
    };
    match choice % 20 {
        0 => version(row),
        1 => drop(record::<BlobRecord>(row).map(|blob| (blob.group(), blob.shards().count()))),
        2 => drop(record::<BucketRecord>(row)),
        3 => drop(record::<UploadRecord>(row)),
        4 => drop(record::<PartRecord>(row)),
        5 => drop(record::<ReclaimRecord>(row)),
        6 => row_key(row),
        7 => mark(row),
        8 => drop(record::<IndexRecord>(row)),
        9 => drop(record::<CensusRecord>(row)),
        10 => drop(record::<MemberRecord>(row)),
        11 => drop(record::<SettingsRecord>(row)),
        12 => drop(record::<ScrubRecord>(row)),
        13 => drop(record::<KeyRecord>(row)),
        14 => drop(record::<UsageRecord>(row)),
        15 => drop(record::<TargetRecord>(row)),
        16 => drop(record::<ChangeLog>(row)),
        17 => drop(record::<EventRecord>(row)),
        18 => drop(record::<ConsumerRecord>(row)),
        _ => drop(record::<DeferredRecord>(row)),
    }
});
