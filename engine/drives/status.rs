//! The status that a node reports to its peers for each of its drives, and its encoding in a pong (the reply to a
//! ping). A drive's *room* is the number of bytes of new shards that fit on it.
//!
//! A report is a list of three-byte entries: a drive's number (little-endian), and a value. The first entry of a drive
//! holds its flags, the second its room for clients, and the third its room for repair. Entries are identified by their
//! position, so a drive's entries end at the first unknown value.
//!
//! A fourth entry, which is omitted if it is zero, holds further flags: the drive may be a hard drive, the drive is
//! opening, or its node is short of space for metadata.
//!
//! The first three entries describe an opening drive as full and slow. Version 0.3 needed that, because it ignored the
//! fourth entry. The encoding stays because it is the format that version 0.4 uses.
//!
//! | bits of the first entry | meaning |
//! |---|---|
//! | 0 | full |
//! | 1 | verified |
//! | 2, 3 | the [`DiskFault`] |
//! | 4 | slow |
//! | 5 | has room for repair |
//! | 6 | unstable |
//! | 7 | corrupting |

use super::DiskFault;
use crate::io::ALIGNMENT;

/// The flag in the fourth entry of a drive that is opening.
const OPENING: u8 = 1 << 1;
/// The flag in the fourth entry of a drive that may be a hard drive.
const MAY_BE_HDD: u8 = 1;
/// The flag in the fourth entry of a drive whose node is short of space for metadata. Version 0.4 neither sends nor
/// reads it.
const LACKS_METADATA_SPACE: u8 = 1 << 2;

/// The status of a drive, as its node reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DriveStatus {
    /// Why the drive accepts no writes. It includes a fault of the disk that holds the node's metadata.
    pub fault: Option<DiskFault>,
    /// Whether the drive has no room for client data, or its node has no room for the metadata.
    pub is_full: bool,
    /// Whether the drive has room for repair and drains, even if it is full.
    pub has_repair_room: bool,
    /// The size of the largest client shard that fits, bytes; `None` if unknown. For a peer's drive, the figure is up
    /// to a fifth too low.
    pub room_bytes: Option<u64>,
    /// Like `room_bytes`, for a shard of a repair or a drain, which may use the headroom that clients leave.
    pub repair_room_bytes: Option<u64>,
    /// Whether the drive has compared its contents with the shards that the metadata lists for it. This is false again
    /// after the drive is reopened or loses a segment file, and while records are being copied out of such a file.
    pub is_verified: bool,
    /// Whether the drive is still loading its index.
    pub is_opening: bool,
    /// Whether the drive works, but is very slow.
    pub is_slow: bool,
    /// Whether the drive has hung or failed repeatedly, and has not worked for long enough since to be trusted again.
    pub is_unstable: bool,
    /// Whether the drive keeps corrupting shards.
    pub is_corrupting: bool,
    /// Whether the drive may be a hard drive: it is not known to be an SSD.
    pub may_be_hdd: bool,
    /// Whether the disk of its node's data directory is too full for more metadata.
    pub lacks_metadata_space: bool,
}

impl DriveStatus {
    /// The status of a drive that its node does not list.
    pub(crate) fn missing() -> DriveStatus {
        DriveStatus {
            fault: Some(DiskFault::Missing),
            ..DriveStatus::default()
        }
    }

    /// Whether reads use the drive only if the other drives are not enough.
    pub(crate) fn is_avoided(self) -> bool {
        self.fault.is_some() || self.is_opening || self.is_slow_or_unstable() || self.is_corrupting
    }

    /// Whether the drive is slow or unstable, so that writes should prefer other drives.
    pub fn is_slow_or_unstable(self) -> bool {
        self.is_slow || self.is_unstable
    }

    /// Whether a client's shard of this many bytes fits.
    pub fn fits(self, bytes: u64) -> bool {
        !self.is_full && self.room_bytes.is_none_or(|room| room >= bytes)
    }

    /// Whether a shard of a repair or a drain fits, given its length in bytes.
    pub fn fits_repair(self, bytes: u64) -> bool {
        match self.repair_room_bytes {
            Some(room) => room >= bytes,
            None => self.fits(bytes),
        }
    }

    /// Appends the entries of the drive with this number to a report.
    pub(super) fn append_to(self, report: &mut Vec<u8>, number: u16) {
        if self.is_opening {
            // Send the first three entries of a full and slow drive, and then the flag that says why. The stand-in sets
            // no flag of the fourth entry, so that entry is not sent twice.
            let stand_in = DriveStatus {
                is_opening: false,
                is_full: true,
                has_repair_room: false,
                room_bytes: Some(0),
                repair_room_bytes: Some(0),
                is_slow: true,
                may_be_hdd: false,
                lacks_metadata_space: false,
                ..self
            };
            stand_in.append_to(report, number);
            report.extend_from_slice(&number.to_le_bytes());
            report.push(OPENING);
            return;
        }

        // The module's documentation has a table of these bits.
        let flags = u8::from(self.is_full)
            | (u8::from(self.is_verified) << 1)
            | (DiskFault::encode(self.fault) << 2)
            | (u8::from(self.is_slow) << 4)
            | (u8::from(self.has_repair_room) << 5)
            | (u8::from(self.is_unstable) << 6)
            | (u8::from(self.is_corrupting) << 7);
        let more_flags = (u8::from(self.may_be_hdd) * MAY_BE_HDD)
            | (u8::from(self.lacks_metadata_space) * LACKS_METADATA_SPACE);

        let values = [
            Some(flags),
            self.room_bytes.map(encode_room),
            self.repair_room_bytes.map(encode_room),
            (more_flags != 0).then_some(more_flags),
        ];
        for value in values.into_iter().map_while(|value| value) {
            report.extend_from_slice(&number.to_le_bytes());
            report.push(value);
        }
    }

    /// Finds a drive in a node's report. A drive that the node does not list is missing.
    pub(crate) fn in_report(report: &[u8], number: u16) -> DriveStatus {
        let entries = report
            .as_chunks::<3>()
            .0
            .iter()
            .filter(|entry| entry[..2] == number.to_le_bytes());
        let mut values = entries.map(|[_, _, value]| *value);
        let Some(flags) = values.next() else {
            return DriveStatus::missing();
        };

        let has_flag = |bit: u8| flags & (1 << bit) != 0;
        let mut room_bytes = values.next().map(decode_room);
        let mut repair_room_bytes = values.next().map(decode_room);
        let more_flags = values.next().unwrap_or(0);
        // An opening drive is sent as full and slow, with no room. Undo that here and below.
        let is_opening = more_flags & OPENING != 0;
        if is_opening {
            room_bytes = None;
            repair_room_bytes = None;
        }

        DriveStatus {
            is_opening,
            is_full: has_flag(0) && !is_opening,
            is_verified: has_flag(1),
            fault: DiskFault::decode((flags >> 2) & 3),
            is_slow: has_flag(4) && !is_opening,
            has_repair_room: has_flag(5),
            is_unstable: has_flag(6),
            is_corrupting: has_flag(7),
            room_bytes,
            repair_room_bytes,
            may_be_hdd: more_flags & MAY_BE_HDD != 0,
            lacks_metadata_space: more_flags & LACKS_METADATA_SPACE != 0,
        }
    }
}

/// Encodes a size as a one-byte floating-point number: a count of pages, rounded down to three significant bits.
///
/// For example, 100 pages are rounded down to `6 << 4` = 96 pages, which have the code `4 * 4 + 6` = 22.
fn encode_room(bytes: u64) -> u8 {
    let pages = bytes / ALIGNMENT as u64;
    let shift = pages.max(4).ilog2() - 2;
    (4 * u64::from(shift) + (pages >> shift)) as u8
}

fn decode_room(code: u8) -> u64 {
    let shift = (code / 4).saturating_sub(1);
    (u64::from(code - 4 * shift) << shift.min(60)).saturating_mul(ALIGNMENT as u64)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_report_carries_every_flag_and_never_overstates_the_room(flags: u8, room: u64, scale in 0..64_u32) {
            let room = room >> scale;
            let sent = DriveStatus { room_bytes: Some(room), ..DriveStatus::in_report(&[7, 0, flags], 7) };
            let mut report = Vec::new();
            DriveStatus::missing().append_to(&mut report, 6);
            sent.append_to(&mut report, 7);
            prop_assert_eq!(report[5], flags);
            let got = DriveStatus::in_report(&report, 7);
            prop_assert_eq!(DriveStatus { room_bytes: Some(room), ..got }, sent);
            let least = (room / 5 * 4).saturating_sub(ALIGNMENT as u64);
            prop_assert!((least..=room).contains(&got.room_bytes.unwrap()));
        }
    }

    /// Regression: a repair passed over a peer that was full only for clients, and the blob stayed degraded.
    #[test]
    fn a_peer_that_is_full_for_clients_reports_its_room_for_repair() {
        let sent = DriveStatus {
            is_full: true,
            room_bytes: Some(0),
            repair_room_bytes: Some(1 << 30),
            ..DriveStatus::default()
        };
        let mut report = Vec::new();
        sent.append_to(&mut report, 1);
        let got = DriveStatus::in_report(&report, 1);
        assert!(!got.fits(1));
        assert!(got.fits_repair(1 << 30));
        assert!(!got.fits_repair(2 << 30));
    }

    #[test]
    fn an_opening_drive_has_no_fault_and_looks_full_to_a_peer_that_reads_three_entries() {
        let opening = DriveStatus {
            is_opening: true,
            ..DriveStatus::default()
        };
        let mut report = Vec::new();
        opening.append_to(&mut report, 1);
        assert_eq!(DriveStatus::in_report(&report, 1), opening);

        let old_view = DriveStatus::in_report(&report[..9], 1);
        assert_eq!(old_view.fault, None);
        assert!(old_view.is_avoided() && !old_view.is_verified);
        assert!(!old_view.fits(1) && !old_view.fits_repair(1));
    }

    #[test]
    fn a_drive_seeks_only_if_its_node_says_so() {
        let of_version_0_3 = [1, 0, 2, 1, 0, 9, 1, 0, 9];
        let mut status = DriveStatus::in_report(&of_version_0_3, 1);
        assert!(!status.may_be_hdd);
        status.may_be_hdd = true;
        let mut report = Vec::new();
        status.append_to(&mut report, 1);
        assert_eq!(report, [&of_version_0_3[..], &[1, 0, 1]].concat());
        assert_eq!(DriveStatus::in_report(&report, 1), status);
    }

    #[test]
    fn a_drive_that_reports_only_flags_has_room_until_it_is_full() {
        assert!(DriveStatus::in_report(&[1, 0, 2], 1).fits(u64::MAX));
        assert!(!DriveStatus::in_report(&[1, 0, 3], 1).fits(1));
        assert_eq!(
            DriveStatus::in_report(&[1, 0, 2], 2),
            DriveStatus::missing()
        );
    }
}
