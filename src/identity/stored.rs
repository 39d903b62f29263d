//! Reads the files of an identity, and replaces them together.

use std::io::ErrorKind;
use std::path::Path;

use zeroize::{Zeroize, Zeroizing};

use super::{
    CA_CERTIFICATE, CA_KEY, Ca, Identity, NEXT_CA_KEY, NODE, NODE_CERTIFICATE, NODE_KEY,
    NODE_RECORD, NodeRecord, certificates, identity_dir, refuse_orphaned_data,
};
use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::record::{self, RecordType};
use crate::error::{Error, Result};

const UPDATE: &str = "update";
const UPDATE_RECORD: RecordType = RecordType {
    tag: *b"updt",
    version: 1,
};

/// The contents of the files; empty for an absent file. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Contents {
    #[prost(bytes = "vec", tag = "1")]
    node: Vec<u8>,
    #[prost(string, tag = "2")]
    ca_certificate: String,
    #[prost(string, tag = "3")]
    ca_key: String,
    #[prost(string, tag = "4")]
    next_ca_key: String,
    #[prost(string, tag = "5")]
    node_certificate: String,
    #[prost(string, tag = "6")]
    node_key: String,
}

impl Drop for Contents {
    fn drop(&mut self) {
        self.ca_key.zeroize();
        self.next_ca_key.zeroize();
        self.node_key.zeroize();
    }
}

impl Contents {
    pub(super) fn of(identity: &Identity) -> Contents {
        Contents {
            node: record::encode(NODE_RECORD, &identity.record),
            ca_certificate: identity.ca_certificate.clone(),
            ca_key: identity.ca.as_ref().map(Ca::key).unwrap_or_default(),
            next_ca_key: identity.next_ca_key.as_deref().cloned().unwrap_or_default(),
            node_certificate: identity.node_certificate.clone(),
            node_key: identity.node_key.to_string(),
        }
    }

    pub(super) fn files(&self) -> [(&'static str, &[u8]); 6] {
        [
            (NODE, &self.node),
            (CA_CERTIFICATE, self.ca_certificate.as_bytes()),
            (CA_KEY, self.ca_key.as_bytes()),
            (NEXT_CA_KEY, self.next_ca_key.as_bytes()),
            (NODE_CERTIFICATE, self.node_certificate.as_bytes()),
            (NODE_KEY, self.node_key.as_bytes()),
        ]
    }
}

/// Replaces the files of an existing identity. After a crash, [`load`] returns the old identity or the new one.
pub fn save(data_dir: &Path, identity: &Identity) -> Result<()> {
    let directory = identity_dir(data_dir);
    let contents = Contents::of(identity);
    files::replace_secret(
        &directory.join(UPDATE),
        &Zeroizing::new(record::encode(UPDATE_RECORD, &contents)),
    )?;
    for (name, bytes) in contents.files() {
        let path = directory.join(name);
        if bytes.is_empty() {
            files::remove(&path)?;
        } else if !files::read(&path, Secrecy::Secret)
            .is_ok_and(|old| *Zeroizing::new(old) == bytes)
        {
            files::replace_secret(&path, bytes)?;
        }
    }
    files::remove(&directory.join(UPDATE))
}

/// Loads the identity of a data directory, checking every file.
pub fn load(data_dir: &Path) -> Result<Identity> {
    let directory = identity_dir(data_dir);
    match std::fs::metadata(&directory) {
        Ok(meta) if meta.is_dir() => {}
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(files::cannot("read", &directory, &error));
        }
        Ok(_) => {
            return Err(Error::refused(format!(
                "{} is not a directory: move it away, and restore the node's identity from a \
                 backup",
                directory.display()
            )));
        }
        Err(_) => {
            refuse_orphaned_data(data_dir)?;
            return Err(Error::refused(format!(
                "no node in {}: run `hamster init --data-dir {0}` for a new cluster, or `hamster \
                 join` for an existing one. If a node has lost this directory, do neither: run \
                 `hamster join --readmit`, or see `hamster help recover`. If the node was started \
                 with --peer, its log says what it is waiting for",
                data_dir.display()
            )));
        }
    }
    // The running node may replace the files while a command reads them.
    read(&directory).or_else(|_| read(&directory))
}

fn read(directory: &Path) -> Result<Identity> {
    let update = directory.join(UPDATE);
    let updated = if update.exists() {
        let bytes = Zeroizing::new(files::read(&update, Secrecy::Secret)?);
        Some(record::decode(UPDATE_RECORD, &bytes, &update)?)
    } else {
        None
    };
    let stored = StoredFiles { directory, updated };
    let path = directory.join(NODE);
    let record: NodeRecord = record::decode(
        NODE_RECORD,
        &stored.read_required(NODE, Secrecy::Secret)?,
        &path,
    )?;
    record.check(&path)?;
    let ca_certificate = text(stored.read_required(CA_CERTIFICATE, Secrecy::Public)?).to_string();
    let identity = Identity {
        // Anyone who can read the CA key can sign certificates of this cluster.
        ca: stored
            .read_optional(CA_KEY, Secrecy::Secret)?
            .map(|key| Ca::new(&ca_certificate, &text(key)))
            .transpose()?,
        next_ca_key: stored
            .read_optional(NEXT_CA_KEY, Secrecy::Secret)?
            .map(text),
        node_certificate: text(stored.read_required(NODE_CERTIFICATE, Secrecy::Public)?)
            .to_string(),
        node_key: text(stored.read_required(NODE_KEY, Secrecy::Secret)?),
        ca_certificate,
        record,
    };
    certificates::check(&identity)?;
    Ok(identity)
}

/// The files of an identity.
struct StoredFiles<'a> {
    directory: &'a Path,
    /// The contents of an unfinished update, which take precedence over the files.
    updated: Option<Contents>,
}

impl StoredFiles<'_> {
    /// Reads a file; `None` if it is absent.
    fn read_optional(&self, name: &str, secrecy: Secrecy) -> Result<Option<Zeroizing<Vec<u8>>>> {
        if let Some(contents) = &self.updated {
            let entry = contents
                .files()
                .into_iter()
                .find(|(file, bytes)| *file == name && !bytes.is_empty());
            return Ok(entry.map(|(_, bytes)| Zeroizing::new(bytes.to_vec())));
        }
        let path = self.directory.join(name);
        // A file in a directory that this user may not search is not missing.
        let exists = path
            .try_exists()
            .map_err(|error| files::cannot("read", &path, &error))?;
        if !exists {
            return Ok(None);
        }
        Ok(Some(Zeroizing::new(files::read(&path, secrecy)?)))
    }

    fn read_required(&self, name: &str, secrecy: Secrecy) -> Result<Zeroizing<Vec<u8>>> {
        self.read_optional(name, secrecy)?.ok_or_else(|| {
            let path = self.directory.join(name);
            Error::refused(format!(
                "{} is missing: restore it from a backup",
                path.display()
            ))
        })
    }
}

fn text(bytes: Zeroizing<Vec<u8>>) -> Zeroizing<String> {
    Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned())
}
