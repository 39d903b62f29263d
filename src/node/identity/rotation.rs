//! Computes a node's certificates for each phase of a CA rotation, without I/O. [`CaPhase`] describes the phases.

use raft::state::record::CaPhase;
use zeroize::Zeroizing;

use super::certificates::split_pem;
use super::{Ca, Identity};
use crate::error::Result;

impl Identity {
    /// The certificates of the CAs that this node trusts, PEM. The first has issued the node's certificate.
    pub fn trusted(&self) -> impl Iterator<Item = &str> {
        split_pem(&self.ca_certificate)
    }

    /// Returns the CA with this certificate, if this node has its key.
    pub fn ca_of(&self, certificate: &str) -> Option<Ca> {
        let current = self.ca.clone().filter(|ca| ca.certificate == certificate);
        current.or_else(|| Ca::new(certificate, self.next_ca_key.as_ref()?).ok())
    }

    /// Returns this identity with the key of a CA that is about to be introduced.
    pub fn with_next(&self, next: &Ca) -> Identity {
        Identity {
            next_ca_key: Some(Zeroizing::new(next.key())),
            ..self.clone()
        }
    }

    /// Returns this identity as it is after the given phase of the rotation to `new_ca`. The node's key stays the same.
    pub fn after(&self, phase: CaPhase, new_ca: &Ca) -> Result<Identity> {
        let old_certificates = self
            .trusted()
            .filter(|certificate| *certificate != new_ca.certificate);

        if phase <= CaPhase::Trust {
            // Of the old CAs, keep only the CA that issued this node's certificate. Any other is left from an abandoned
            // rotation.
            let ca_certificate = old_certificates
                .take(1)
                .chain([&new_ca.certificate[..]])
                .collect();
            return Ok(Identity {
                ca_certificate,
                ..self.with_next(new_ca)
            });
        }

        let mut ca_certificate = new_ca.certificate.clone();
        if phase == CaPhase::Reissue {
            // Other members may still have certificates from the old CA.
            ca_certificate.extend(old_certificates);
        }
        Ok(Identity {
            ca_certificate,
            node_certificate: new_ca.certify(self.record.node_id(), &self.key_pair()?)?,
            ca: Some(new_ca.clone()),
            next_ca_key: None,
            ..self.clone()
        })
    }
}
