//! The command that changes the cluster's encryption settings.

use crate::state::record::EncryptionRecord;

/// Changes the cluster's encryption settings if they still have the expected value.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ChangeEncryption {
    /// The expected settings; `None` if encryption was off.
    #[prost(message, optional, tag = "1")]
    pub from: Option<EncryptionRecord>,
    /// The new settings.
    #[prost(message, required, tag = "2")]
    pub to: EncryptionRecord,
}

impl ChangeEncryption {
    pub(crate) fn describe(&self) -> Option<String> {
        Some("change the encryption settings".to_owned())
    }
}
