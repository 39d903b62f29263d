//! The faults that the simulator can inject, and the rates of disk faults.

use std::path::Path;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed, or its machine loses power, at any step.
    Crash,
    /// A crash before the process has recovered from the previous crash.
    CrashInRecovery,
    /// A process is paused temporarily.
    Pause,
    /// The wall clock of a machine jumps or runs at another speed.
    Clock,
    /// A read fails.
    ReadError,
    /// A write fails; some of its pages may have been written.
    WriteError,
    /// A sync fails. Each page that it covered has either its old or its new contents.
    SyncError,
    /// The file system is full.
    NoSpace,
    /// After a power loss, an unsynced page is a mixture of old and new sectors.
    TornWrite,
    /// An unsynced write is lost in a power loss.
    LostWrite,
    /// A write goes to the wrong offset.
    MisdirectedWrite,
    /// A bit on the disk flips.
    BitRot,
    /// The disk is slow.
    SlowDisk,
    /// A connection is reset.
    Cut,
    /// A connection delivers nothing for a time.
    Stall,
    /// A temporary network partition, in one direction or both.
    Partition,
    /// A client closes its sending direction once it has sent its request.
    HalfClose,
    /// A client sends a malformed or truncated request.
    Garbage,
    /// A disk completes no operation for a time.
    HungDisk,
    /// A disk rejects every change for a time.
    ReadOnlyDisk,
    /// Messages from one node to another arrive late.
    Delay,
    /// A node starts on an emptied, restored or duplicated data directory.
    WrongDirectory,
    /// A node joins, is lost permanently, or is replaced.
    Membership,
    /// A drive is unmounted, loses files, is replaced or is added.
    Drive,
    /// An operator drains or removes a node or a drive, changes a setting, or takes down a node or drive that the
    /// cluster reports as safe to lose.
    Operator,
    /// A machine is paused, and its monotonic clock stands still.
    FrozenClock,
    /// A node's links lose large packets, flap or are slow; or the leader reaches only one voter.
    BadLink,
    /// The acknowledged end of a node's Raft log is damaged or cut off.
    DamagedLogEnd,
}

impl Fault {
    /// The faults that single-node runs draw from.
    pub const SINGLE_NODE: &[Fault] = Fault::ALL.split_at(18).0;

    /// All faults.
    pub const ALL: [Fault; 28] = [
        Fault::Crash,
        Fault::CrashInRecovery,
        Fault::Pause,
        Fault::Clock,
        Fault::ReadError,
        Fault::WriteError,
        Fault::SyncError,
        Fault::NoSpace,
        Fault::TornWrite,
        Fault::LostWrite,
        Fault::MisdirectedWrite,
        Fault::BitRot,
        Fault::SlowDisk,
        Fault::Cut,
        Fault::Stall,
        Fault::Partition,
        Fault::HalfClose,
        Fault::Garbage,
        Fault::HungDisk,
        Fault::ReadOnlyDisk,
        Fault::Delay,
        Fault::WrongDirectory,
        Fault::Membership,
        Fault::Drive,
        Fault::Operator,
        Fault::FrozenClock,
        Fault::BadLink,
        Fault::DamagedLogEnd,
    ];

    /// Returns the name used in summaries.
    pub fn name(self) -> &'static str {
        match self {
            Fault::Crash => "crash",
            Fault::CrashInRecovery => "crash-in-recovery",
            Fault::Pause => "pause",
            Fault::Clock => "clock",
            Fault::ReadError => "read-error",
            Fault::WriteError => "write-error",
            Fault::SyncError => "sync-error",
            Fault::NoSpace => "no-space",
            Fault::TornWrite => "torn-write",
            Fault::LostWrite => "lost-write",
            Fault::MisdirectedWrite => "misdirected-write",
            Fault::BitRot => "bit-rot",
            Fault::SlowDisk => "slow-disk",
            Fault::Cut => "cut",
            Fault::Stall => "stall",
            Fault::Partition => "partition",
            Fault::HalfClose => "half-close",
            Fault::Garbage => "garbage",
            Fault::HungDisk => "hung-disk",
            Fault::ReadOnlyDisk => "read-only-disk",
            Fault::Delay => "delay",
            Fault::WrongDirectory => "wrong-directory",
            Fault::Membership => "membership",
            Fault::Drive => "drive",
            Fault::Operator => "operator",
            Fault::FrozenClock => "frozen-clock",
            Fault::BadLink => "bad-link",
            Fault::DamagedLogEnd => "damaged-log-end",
        }
    }

    /// Whether the fault corrupts durable data, so that a node's only copy may be lost.
    pub fn damages(self) -> bool {
        matches!(self, Fault::MisdirectedWrite | Fault::BitRot)
    }
}

/// How often the faults of one disk occur, per million operations of that kind.
#[derive(Clone, Copy, Debug, Default)]
pub struct FaultRates {
    /// Reads that fail.
    pub read_error: u32,
    /// Writes that fail.
    pub write_error: u32,
    /// Syncs that fail.
    pub sync_error: u32,
    /// Only the syncs of files whose names begin with this prefix can fail.
    pub sync_errors_in: &'static str,
    /// Writes that go to the wrong offset.
    pub misdirected_write: u32,
    /// Reads that are preceded by a bit flip in the range being read.
    pub bit_rot: u32,
    /// A directory that is exempt from permanent damage: bit flips, misdirected writes and unreadable pages.
    pub undamaged: Option<&'static str>,
    /// Slow operations.
    pub slow: u32,
    /// Operations that take a few milliseconds longer, as on every disk. Not counted as a fault.
    pub late: u32,
    /// Maximum extra latency of a sync, in microseconds. Not counted as a fault.
    pub sync_us: u32,
    /// Maximum scheduling delay of a sluggish task, in microseconds. Not counted as a fault.
    pub lag_us: u32,
    /// Whether a power loss may tear a page.
    pub torn: bool,
    /// Whether a power loss may lose unsynced writes.
    pub lost: bool,
}

impl FaultRates {
    /// Whether faults may permanently damage the file at `path`.
    pub(super) fn may_damage(&self, path: &Path) -> bool {
        self.undamaged
            .is_none_or(|directory| !path.starts_with(directory))
    }
}
