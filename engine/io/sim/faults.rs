//! The faults that a world may have, and how often each occurs.

use std::path::Path;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// A process is killed, or its machine loses power, at any step.
    Crash,
    /// The same, before the process has recovered from the last crash.
    CrashInRecovery,
    /// A process stands still for a time.
    Pause,
    /// The wall clock of a machine jumps or runs at another speed.
    Clock,
    /// A read fails.
    ReadError,
    /// A write fails; some of its pages may have been written.
    WriteError,
    /// A sync fails. Each page that it covered is old or new.
    SyncError,
    /// The file system is full.
    NoSpace,
    /// At a loss of power, a page that was not synced is a mixture of sectors.
    TornWrite,
    /// At a loss of power, a write that was not synced is gone.
    LostWrite,
    /// A write goes to the wrong place.
    MisdirectedWrite,
    /// A bit on the disk flips.
    BitRot,
    /// The disk is slow.
    SlowDisk,
    /// A connection is cut.
    Cut,
    /// A connection delivers nothing for a time.
    Stall,
    /// For a time nothing gets from the clients to the nodes, or the other way, or both.
    Partition,
    /// A client closes its sending direction once it has sent its request.
    HalfClose,
    /// A client sends something that is not a request, or breaks off a request.
    Garbage,
    /// A disk completes no operation for a time.
    HungDisk,
    /// A disk refuses every change for a time.
    ReadOnlyDisk,
    /// Messages from one node to another arrive late.
    Delay,
    /// A node starts on an emptied, restored or duplicated data directory.
    WrongDirectory,
    /// A node joins, is lost for good, or is replaced.
    Membership,
}

impl Fault {
    /// The faults that runs with one node draw from.
    pub const OF_ONE_NODE: &[Fault] = Fault::ALL.split_at(18).0;

    /// All faults.
    pub const ALL: [Fault; 23] = [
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
    ];

    /// Its name in summaries.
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
        }
    }

    /// Whether it changes durable bytes, so that the only copy on a node may be lost.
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
    /// Only syncs of files whose names begin with this fail.
    pub sync_errors_in: &'static str,
    /// Writes that go to the wrong place.
    pub misdirected_write: u32,
    /// Reads before which a bit of the range flips.
    pub bit_rot: u32,
    /// A folder that gets no lasting damage: no rot, misdirected write or unreadable page.
    pub undamaged: Option<&'static str>,
    /// Slow operations.
    pub slow: u32,
    /// Operations that take some milliseconds longer than others, as on every disk: no fault.
    pub late: u32,
    /// The longest time that a sync takes beyond other operations, microseconds: no fault either.
    pub sync_us: u32,
    /// The longest time after which a sluggish task runs, microseconds: no fault either.
    pub lag_us: u32,
    /// Whether a loss of power may tear a page.
    pub torn: bool,
    /// Whether a loss of power may lose what was not synced.
    pub lost: bool,
}

impl FaultRates {
    /// Whether faults may do lasting damage to a file.
    pub(super) fn may_damage(&self, path: &Path) -> bool {
        self.undamaged.is_none_or(|folder| !path.starts_with(folder))
    }
}
