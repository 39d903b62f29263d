//! Applies the steps of a rotation of the CA.
//!
//! A phase ends when every member has completed it, so no member presents a certificate that another does not trust. A
//! rotation is complete only if no node was removed since its CA was generated: that node may hold the new key.

use crate::state::apply::Transaction;
use crate::state::command::{CaStep, ChangeCa, Outcome};
use crate::state::kv::Reader;
use crate::state::record::{CaPhase, CaRecord, Record};
use crate::state::{key, read};
use crate::{Error, Result};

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

    /// Records that a node which holds the CA's key has left. Call it after its member record has changed.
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

    /// Writes the record, in the next phase if all members have completed the current one.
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
