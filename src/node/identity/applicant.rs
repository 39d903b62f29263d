//! The incomplete identity of an *applicant*, a node that is joining a cluster.
//!
//! The node's id and key are stored before its first join request, and reused until it is a member. If a response is
//! lost, the cluster therefore recognises the retry of a node that it has already admitted.

use std::path::Path;

use zeroize::Zeroizing;

use super::{
    CA_CERTIFICATE, CA_KEY, Ca, Identity, NODE, NODE_CERTIFICATE, NODE_KEY, NODE_RECORD,
    NodeRecord, certificates, complete_record, discard, identity_dir, joining_dir, refuse_used,
    rename, write_dir,
};
use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::{DataDir, record};
use crate::error::{Error, Result};

/// A node that is not a member yet.
pub struct Applicant<'a> {
    data: &'a DataDir,
    key: Zeroizing<String>,
    /// The node record, without the fields that the cluster assigns.
    pub record: NodeRecord,
}

/// Which node id to use if an earlier attempt to join has stored a different id.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IdChoice {
    ReuseEarlier,
    KeepGiven,
}

impl<'a> Applicant<'a> {
    /// Prepares a node to join the cluster in `record`. Reuses the id and key of an earlier attempt to join that
    /// cluster.
    ///
    /// # Errors
    /// Fails if the data directory already holds a node.
    pub fn new(data: &'a DataDir, record: &NodeRecord) -> Result<Applicant<'a>> {
        refuse_used(data.path())?;
        Applicant::resume(data, complete_record(record), IdChoice::ReuseEarlier)
    }

    /// Prepares the member that `record` describes for readmission. The member keeps its key, or gets a new key if its
    /// identity is lost or damaged.
    pub fn returning(data: &'a DataDir, record: NodeRecord) -> Result<Applicant<'a>> {
        let Some(identity) = super::salvage(data.path())? else {
            return Applicant::resume(data, record, IdChoice::KeepGiven);
        };
        let key = identity.node_key;
        Ok(Applicant { data, key, record })
    }

    fn resume(
        data: &'a DataDir,
        mut record: NodeRecord,
        id_choice: IdChoice,
    ) -> Result<Applicant<'a>> {
        let directory = joining_dir(data.path());
        if let Ok((earlier, key)) = read(&directory)
            && earlier.cluster == record.cluster
            && (id_choice == IdChoice::ReuseEarlier || earlier.node == record.node)
        {
            record.node = earlier.node;
            return Ok(Applicant { data, key, record });
        }

        discard(&directory)?;
        let key = certificates::new_key()?;
        let files = [
            (NODE_KEY, key.as_bytes()),
            (NODE, &record::encode(NODE_RECORD, &record)),
        ];
        write_dir(data, &directory, &files)?;
        Ok(Applicant { data, key, record })
    }

    /// Creates the node's certificate signing request.
    pub fn signing_request(&self) -> Result<Vec<u8>> {
        certificates::signing_request(&self.key)
    }

    /// Completes the join: stores the node's record and certificate, and the CA's certificate and key.
    pub fn finish(
        self,
        node_certificate: String,
        ca_certificate: String,
        ca_key: &str,
    ) -> Result<NodeRecord> {
        let ca = Ca::new(&ca_certificate, ca_key).map_err(|_| invalid_response())?;
        let identity = Identity {
            record: self.record,
            ca_certificate,
            node_certificate,
            node_key: self.key,
            ca: Some(ca),
            next_ca_key: None,
        };
        certificates::check(&identity).map_err(|_| invalid_response())?;

        // A readmitted member may still have an identity directory, whose files are replaced.
        if super::exists(self.data.path()) {
            super::save(self.data.path(), &identity)?;
            discard(&joining_dir(self.data.path()))?;
            return Ok(identity.record);
        }

        // Complete the joining directory first. The rename then makes the whole identity appear atomically.
        let joining = joining_dir(self.data.path());
        for (name, bytes) in [
            (CA_CERTIFICATE, identity.ca_certificate.as_bytes()),
            (CA_KEY, ca_key.as_bytes()),
            (NODE_CERTIFICATE, identity.node_certificate.as_bytes()),
            (NODE, &record::encode(NODE_RECORD, &identity.record)),
        ] {
            files::replace_atomically(&joining.join(name), bytes)?;
        }
        rename(self.data, &joining, &identity_dir(self.data.path()))?;
        Ok(identity.record)
    }
}

fn read(directory: &Path) -> Result<(NodeRecord, Zeroizing<String>)> {
    let path = directory.join(NODE);
    let record: NodeRecord =
        record::decode(NODE_RECORD, &files::read(&path, Secrecy::Secret)?, &path)?;
    let key = files::read_secret_text(&directory.join(NODE_KEY), Secrecy::Secret)?;

    // Create a signing request only to check the key, because that fails if the key is corrupt.
    certificates::signing_request(&key)?;
    Ok((record, key))
}

fn invalid_response() -> Error {
    Error::failed("the cluster sent an invalid certificate or CA key: try the join again")
}
