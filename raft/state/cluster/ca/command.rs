//! The command that rotates the cluster's certificate authority (CA).

use crate::state::record::CaPhase;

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
