//! The state of the rotation of the cluster's certificate authority (`s/ca` row). The CA's key is never in the metadata.

use crate::state::record::{Member, MemberState, Record};

/// A phase of a rotation. The next one begins when all members have completed it. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum CaPhase {
    /// No new CA is being introduced.
    Idle = 0,
    /// Each member obtains the new CA's key, and trusts the new CA as well as the old one.
    Trust = 1,
    /// Each member replaces its certificate with one from the new CA.
    Reissue = 2,
    /// Each member stops trusting the old CA.
    Drop = 3,
}

/// The state of the CA's rotation.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct CaRecord {
    /// The number of CAs that rotations have introduced.
    #[prost(uint32, tag = "1")]
    pub round: u32,
    /// The stored [`CaPhase`]; read it with `phase()`.
    #[prost(enumeration = "CaPhase", tag = "2")]
    pub phase: i32,
    /// The certificate of the CA that this round introduces, PEM.
    #[prost(string, tag = "3")]
    pub certificate: String,
    /// The member that generated this CA.
    #[prost(uint32, tag = "4")]
    pub creator: u32,
    /// The members that have completed the phase.
    #[prost(uint32, repeated, tag = "5")]
    pub done: Vec<u32>,
    /// An operator has requested a rotation, and it is not complete.
    #[prost(bool, tag = "6")]
    pub is_requested: bool,
    /// A node that was removed may hold the key of the latest CA.
    #[prost(bool, tag = "7")]
    pub is_exposed: bool,
}

impl CaRecord {
    /// Returns the members that have yet to complete the phase. A detached member gets its certificate when it is readmitted.
    pub fn pending<'a>(&'a self, members: &'a [Member]) -> impl Iterator<Item = &'a Member> {
        members.iter().filter(|Member { number, record }| {
            self.phase() != CaPhase::Idle
                && record.state() != MemberState::Removed
                && !record.is_detached
                && !self.done.contains(&(*number).into())
        })
    }
}

impl Record for CaRecord {
    const NAME: &'static str = "CA record";
}

impl CaPhase {
    /// Returns the phase's name for log messages.
    pub fn name(self) -> &'static str {
        match self {
            CaPhase::Idle => "idle",
            CaPhase::Trust => "trust",
            CaPhase::Reissue => "reissue",
            CaPhase::Drop => "drop",
        }
    }
}
