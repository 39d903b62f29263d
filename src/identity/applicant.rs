//! A node that wants to join a cluster.
//!
//! Its id and key stay the same from its first request until it is a member. So if an answer is lost, the cluster
//! recognises the node that it has admitted.

use std::path::Path;

use zeroize::Zeroizing;

use super::{
    Authority, CA_CERTIFICATE, CA_KEY, Identity, NODE, NODE_CERTIFICATE, NODE_KEY, NODE_RECORD, NodeRecord,
    certificates, complete, discard, folder, joining_folder, refuse_used, rename, write_folder,
};
use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::{DataDir, record};
use crate::error::{Error, Result};

/// A node that is not a member yet.
pub struct Applicant<'a> {
    data: &'a DataDir,
    key: Zeroizing<String>,
    /// Its record, without what the cluster decides.
    pub record: NodeRecord,
}

impl<'a> Applicant<'a> {
    /// Prepares a node to join the cluster that its record names. After an earlier attempt it is still the same node.
    ///
    /// # Errors
    /// The data directory holds a node.
    pub fn new(data: &'a DataDir, record: &NodeRecord) -> Result<Applicant<'a>> {
        refuse_used(data.path())?;
        let mut record = complete(data, record)?;
        let folder = joining_folder(data.path());
        if let Ok((earlier, key)) = read(&folder)
            && earlier.cluster == record.cluster
        {
            record.node = earlier.node;
            return Ok(Applicant { data, key, record });
        }
        discard(&folder)?;
        let key = certificates::new_key()?;
        let files = [(NODE_KEY, key.as_bytes()), (NODE, &record::encode(NODE_RECORD, &record))];
        write_folder(data, &folder, &files)?;
        Ok(Applicant { data, key, record })
    }

    /// Its request for a certificate.
    pub fn request(&self) -> Result<Vec<u8>> {
        certificates::request(&self.key)
    }

    /// Makes it a member: stores its record, its certificate, and the CA's certificate and key.
    pub fn finish(
        self,
        node_certificate: String,
        ca_certificate: String,
        ca_key: &str,
    ) -> Result<NodeRecord> {
        let identity = Identity {
            record: self.record,
            ca_certificate,
            node_certificate,
            node_key: self.key,
            authority: None,
        };
        certificates::check(&identity)
            .and_then(|()| Authority::new(&identity.ca_certificate, ca_key))
            .map_err(|_| {
                Error::failed("the cluster answered with a certificate that does not fit: ask again")
            })?;
        let joining = joining_folder(self.data.path());
        for (name, bytes) in [
            (CA_CERTIFICATE, identity.ca_certificate.as_bytes()),
            (CA_KEY, ca_key.as_bytes()),
            (NODE_CERTIFICATE, identity.node_certificate.as_bytes()),
            (NODE, &record::encode(NODE_RECORD, &identity.record)),
        ] {
            files::replace_secret(&joining.join(name), bytes)?;
        }
        rename(self.data, &joining, &folder(self.data.path()))?;
        Ok(identity.record)
    }
}

fn read(folder: &Path) -> Result<(NodeRecord, Zeroizing<String>)> {
    let path = folder.join(NODE);
    let record: NodeRecord = record::decode(NODE_RECORD, &files::read(&path, Secrecy::Secret)?, &path)?;
    let key = files::read_secret_text(&folder.join(NODE_KEY), Secrecy::Secret)?;
    certificates::request(&key)?;
    Ok((record, key))
}
