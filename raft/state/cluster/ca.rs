//! The rotation of the cluster's certificate authority, or CA (`s/ca` row). The CA's key is never in the metadata.
//!
//! A rotation runs in phases. A phase ends only when every member has completed it, so no member ever presents a
//! certificate that another member does not trust. A rotation is complete only if no node was removed since the new CA
//! was generated, because a removed node may hold the new key.

use crate::state::apply::Transaction;
use crate::state::command::Outcome;
use crate::state::kv::Reader;
use crate::state::record::{Member, MemberState, Record};
use crate::state::{key, read};
use crate::{Error, Result};

/// A phase of a rotation. The next phase begins when all members have completed the current one. Numbers are frozen.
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
    /// Returns the members that have yet to complete the phase. A detached member gets its certificate when it is
    /// readmitted.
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

/// Advances the rotation of the CA. Repeating it changes nothing.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeCa {
    /// The step.
    #[prost(oneof = "CaStep", tags = "1, 2, 3")]
    pub step: Option<CaStep>,
    /// The round that the step belongs to; see [`CaRecord::round`](crate::state::record::CaRecord::round).
    #[prost(uint32, tag = "4")]
    pub round: u32,
    /// The member that takes the step.
    #[prost(uint32, tag = "5")]
    pub node: u32,
}

impl ChangeCa {
    pub(crate) fn describe(&self) -> Option<String> {
        match self.step.as_ref()? {
            CaStep::Request(_) => Some("rotate the certificate authority".to_owned()),
            CaStep::Introduce(_) | CaStep::Complete(_) => None,
        }
    }

    /// Whether this release knows every value in the command, and can therefore execute it.
    pub(crate) fn is_known(&self) -> bool {
        self.step.is_some()
    }
}

/// A step of a rotation.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum CaStep {
    /// An operator requests a rotation.
    #[prost(bool, tag = "1")]
    Request(bool),
    /// Introduces the CA with this certificate (PEM), whose key the member has stored.
    #[prost(string, tag = "2")]
    Introduce(String),
    /// The member has completed this phase.
    #[prost(enumeration = "CaPhase", tag = "3")]
    Complete(i32),
}

impl<R: Reader> Transaction<'_, R> {
    pub(crate) fn change_ca(
        &mut self,
        ChangeCa { step, round, node }: ChangeCa,
    ) -> Result<Outcome> {
        let mut ca = read::ca(&self.rows)?;

        match step.ok_or_else(Error::later_version)? {
            CaStep::Request(_) => ca.is_requested = true,
            // A CA that is still in the trust phase has issued no certificate, so another CA can
            // replace it.
            CaStep::Introduce(certificate)
                if ca.is_requested
                    && ca.phase() <= CaPhase::Trust
                    && round.checked_sub(1) == Some(ca.round) =>
            {
                let phase = CaPhase::Trust.into();
                ca = CaRecord {
                    round,
                    phase,
                    certificate,
                    creator: node,
                    is_requested: true,
                    ..CaRecord::default()
                };
            }
            CaStep::Complete(phase)
                if round == ca.round && phase == ca.phase && ca.phase() != CaPhase::Idle =>
            {
                ca.done.retain(|other| *other != node);
                ca.done.push(node);
            }
            _ => return Ok(Outcome::RecordChanged),
        }

        self.put_ca(ca)?;
        Ok(Outcome::Done)
    }

    /// Records that a node which holds the CA's key has left the cluster. A new CA that is still in the trust phase is
    /// abandoned, because the node may hold its key too. Call this after the node's member record has been changed.
    pub(crate) fn expose_ca(&mut self) -> Result<()> {
        let mut ca = CaRecord {
            is_exposed: true,
            ..read::ca(&self.rows)?
        };
        if ca.phase() == CaPhase::Trust {
            engine::reach!("ca-given-up-after-a-removal");
            ca.set_phase(CaPhase::Idle);
        }
        self.put_ca(ca)
    }

    /// Makes a member repeat the current phase, because it receives new certificates.
    pub(crate) fn repeat_ca_phase(&mut self, node: u16) -> Result<()> {
        let mut ca = read::ca(&self.rows)?;
        ca.done.retain(|other| *other != u32::from(node));
        self.put_ca(ca)
    }

    /// Writes the record. If all members have completed the current phase, first advances the record to the next phase.
    fn put_ca(&mut self, mut ca: CaRecord) -> Result<()> {
        if ca.pending(&read::members(&self.rows)?).next().is_none() {
            // The rotation is complete, unless a removed node may hold the new key.
            if ca.phase() == CaPhase::Drop && !ca.is_exposed {
                ca.is_requested = false;
            }
            ca.done.clear();
            ca.set_phase(match ca.phase() {
                CaPhase::Trust => CaPhase::Reissue,
                CaPhase::Reissue => CaPhase::Drop,
                CaPhase::Drop | CaPhase::Idle => CaPhase::Idle,
            });
        }

        self.rows.put(key::CA.to_vec(), ca.to_row());
        Ok(())
    }
}
