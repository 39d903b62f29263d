//! Reads the files of an identity, and replaces them together.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use zeroize::{Zeroize, Zeroizing};

use super::{
    CA_CERTIFICATE, CA_KEY, Ca, Identity, NEXT_CA_KEY, NODE, NODE_CERTIFICATE, NODE_COPY, NODE_KEY,
    NODE_RECORD, NodeRecord, certificates, identity_dir, is_absent, refuse_orphaned_data,
};
use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::record::{self, RecordType};
use crate::data_dir::remedy::Remedy;
use crate::data_dir::{DataDir, duplicated};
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

    pub(super) fn files(&self) -> [(&'static str, &[u8]); 7] {
        [
            (NODE, &self.node),
            (NODE_COPY, &self.node),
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

    // Store all new contents in one file first. While that file exists, `load` prefers it to the individual files.
    files::replace_atomically(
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
            files::replace_atomically(&path, bytes)?;
        }
    }

    files::remove(&directory.join(UPDATE))
}

/// Loads the identity of a data directory, checking every file.
///
/// # Errors
/// Fails if the directory holds no usable identity. The error names the command that creates or restores the identity.
pub fn load(data_dir: &Path) -> Result<Identity> {
    // The running node may replace the files while a command reads them. The command would then see a mixture of old
    // and new files, so it tries a second time.
    let attempt = || StoredFiles::open(data_dir)?.load();
    attempt().or_else(|_| attempt())
}

/// Like [`load`], but for a node's startup. Logs any damage that the node can tolerate, and repairs the node record.
pub fn load_and_repair(data: &DataDir) -> Result<Identity> {
    let mut stored = StoredFiles::open(data.path())?;
    let identity = stored.load()?;

    for warning in &stored.warnings {
        tracing::warn!("{warning}");
    }
    if stored.updated.is_none() {
        duplicated::repair(NODE_RECORD, &stored.directory.join(NODE), &identity.record);
    }
    Ok(identity)
}

/// Like [`load`], but for `recover` and `join --readmit`. If a key or a certificate is damaged, returns the same node
/// with a new key and a new CA, which are not stored yet. Returns `None` if the node record is lost too.
pub fn salvage(data_dir: &Path) -> Result<Option<Identity>> {
    if is_absent(data_dir) {
        return Ok(None);
    }

    let mut stored = StoredFiles::open(data_dir)?;
    match stored.identity() {
        Err(Error::Damaged(_)) => match stored.record() {
            Err(Error::Damaged(_)) => Ok(None),
            record => certificates::new_cluster_identity(record?).map(Some),
        },
        identity => identity.map(Some),
    }
}

/// Returns the identity directory, which must exist.
fn existing_directory(data_dir: &Path) -> Result<PathBuf> {
    let directory = identity_dir(data_dir);
    match std::fs::metadata(&directory) {
        Ok(meta) if meta.is_dir() => {}
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(files::cannot("read", &directory, &error));
        }
        Ok(_) => {
            return Err(Error::refused(format!(
                "{} is not a directory: move it away",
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
    Ok(directory)
}

/// The files of an identity.
struct StoredFiles {
    directory: PathBuf,
    /// The contents of an unfinished update, which take precedence over the files.
    updated: Option<Contents>,
    /// Descriptions of damage to files that the node can run without.
    warnings: Vec<String>,
}

impl StoredFiles {
    fn open(data_dir: &Path) -> Result<StoredFiles> {
        let mut stored = StoredFiles {
            directory: existing_directory(data_dir)?,
            updated: None,
            warnings: Vec::new(),
        };
        let update = stored.update();
        stored.updated = stored.tolerate(update, "so it is ignored")?;
        Ok(stored)
    }

    fn update(&self) -> Result<Option<Contents>> {
        let path = self.directory.join(UPDATE);
        let bytes = self.read_optional(UPDATE, Secrecy::Secret)?;
        bytes
            .map(|bytes| record::decode(UPDATE_RECORD, &bytes, &path))
            .transpose()
    }

    /// Like [`StoredFiles::identity`], but an error also tells the operator how to recover the node.
    fn load(&mut self) -> Result<Identity> {
        self.identity().map_err(|error| {
            let remedy = self
                .record()
                .map_or(Remedy::Unknown, |record| record.remedy());
            remedy.advise(error)
        })
    }

    fn identity(&mut self) -> Result<Identity> {
        let record = self.record()?;
        let ca_certificate = text(self.read_required(CA_CERTIFICATE, Secrecy::Public)?).to_string();
        let ca = self.ca(&ca_certificate);
        let next_ca_key = self.read_optional(NEXT_CA_KEY, Secrecy::Secret);
        let mut identity = Identity {
            ca: self.tolerate(ca, "so no node can join here: run `hamster rotate-ca`")?,
            next_ca_key: self.tolerate(next_ca_key, "so it is ignored")?.map(text),
            node_certificate: text(self.read_required(NODE_CERTIFICATE, Secrecy::Public)?)
                .to_string(),
            node_key: text(self.read_required(NODE_KEY, Secrecy::Secret)?),
            ca_certificate,
            record,
        };

        if let Err(mismatch) = certificates::check(&identity) {
            // The mismatch may mean that the file `node` was overwritten with another node's record, so try its copy.
            identity.record = self.record_in(NODE_COPY).map_err(|_| mismatch)?;
            certificates::check(&identity)?;
        }
        Ok(identity)
    }

    fn ca(&self, certificate: &str) -> Result<Option<Ca>> {
        // Anyone who can read the CA key can sign certificates of this cluster.
        let key = self.read_optional(CA_KEY, Secrecy::Secret)?;
        key.map(|key| Ca::new(certificate, &text(key))).transpose()
    }

    fn record(&self) -> Result<NodeRecord> {
        match self.record_in(NODE) {
            Err(damage @ Error::Damaged(_)) => match self.record_in(NODE_COPY) {
                Err(Error::Damaged(_)) => Err(damage),
                copy => copy,
            },
            original => original,
        }
    }

    fn record_in(&self, name: &str) -> Result<NodeRecord> {
        let path = self.directory.join(name);
        let bytes = self.read_required(name, Secrecy::Secret)?;
        let record: NodeRecord = record::decode(NODE_RECORD, &bytes, &path)?;
        record.check(&path)?;
        Ok(record)
    }

    /// Treats a damaged file as absent, and records a warning that states the consequence.
    fn tolerate<T>(&mut self, read: Result<Option<T>>, consequence: &str) -> Result<Option<T>> {
        match read {
            Err(Error::Damaged(damage)) => {
                self.warnings.push(format!("{damage}, {consequence}"));
                Ok(None)
            }
            other => other,
        }
    }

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
        Ok(files::read_optional(&path, secrecy)?.map(Zeroizing::new))
    }

    fn read_required(&self, name: &str, secrecy: Secrecy) -> Result<Zeroizing<Vec<u8>>> {
        self.read_optional(name, secrecy)?.ok_or_else(|| {
            let path = self.directory.join(name);
            Error::damaged(format!("{} is missing", path.display()))
        })
    }
}

fn text(bytes: Zeroizing<Vec<u8>>) -> Zeroizing<String> {
    Zeroizing::new(String::from_utf8_lossy(&bytes).into_owned())
}
