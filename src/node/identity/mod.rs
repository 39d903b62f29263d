//! A node's identity: its cluster, id, labels and keys, created once by `init` or `join`.
//!
//! It is stored in `<data-dir>/identity/` (mode 700, files mode 600):
//!
//! | file          | contents                                                                              |
//! |---------------|---------------------------------------------------------------------------------------|
//! | `ca.pem`      | the certificate of the cluster's certificate authority (CA); during a rotation, two   |
//! | `ca.key`      | the key of the first of them, which certifies new nodes; every member has it          |
//! | `next-ca.key` | the key of the CA that a rotation introduces                                          |
//! | `node.pem`    | this node's certificate                                                               |
//! | `node.key`    | this node's private key                                                               |
//! | `node`        | the node record ([`NodeRecord`])                                                      |
//! | `node.copy`   | the same record; see [`data_dir::duplicated`]                                         |
//! | `update`      | the new contents of all these files, while they are replaced                          |
//!
//! The directory is written and synced as `identity.new` and then renamed, so it appears atomically. A joining node
//! keeps its id and key in `identity.join`, which is renamed to `identity/` once the node is a member. Recovery after a
//! crash or an accident:
//!
//! |     | found                                     | meaning                                | action                                           |
//! |-----|-------------------------------------------|----------------------------------------|--------------------------------------------------|
//! | I1  | nothing                                   | never initialised                      | `init` creates it; others refuse and name `init` |
//! | I2  | `identity.new`, incomplete                | `init` or `join` was interrupted       | the next attempt discards it and starts over     |
//! | I3  | `identity/`, complete                     | created, even if `init` then crashed   | load it; `init` and `join` refuse                |
//! | I4  | `identity/` and `identity.new`            | a stray copy                           | load `identity/`                                 |
//! | I5  | no `identity/`, but a node's data         | the identity was lost                  | `init`, `serve` and `quickstart` refuse          |
//! | I6  | no `node.key`, `node.pem` or `ca.pem`     | that file was lost                     | refuse with the [`Remedy`], which makes new keys |
//! | I7  | one of them altered or unreadable         | corruption                             | as for I6                                        |
//! | I8  | one of them from another identity         | an older copy, or another node's file  | as for I6                                        |
//! | I9  | a secret that other users can read        | a copy that lost its mode              | refuse with the `chmod` to run                   |
//! | I10 | `identity` is not a directory             | an accident                            | refuse: move it away                             |
//! | I11 | `identity.join`                           | the cluster may have admitted the node | `join` into that cluster reuses the id and key   |
//! | I12 | the same for another cluster, or corrupt  | an abandoned join, or corruption       | the next `join` or `init` discards it            |
//! | I13 | no intact `ca.key`                        | that file was lost or damaged          | load it; `token` refuses until `rotate-ca`       |
//! | I14 | `identity/node.new`                       | a crash while that file was written    | load `identity/node`                             |
//! | I15 | `identity/update`                         | a crash while the files were replaced  | load its contents instead of the other files     |
//! | I16 | no intact `node`                          | that file was lost or damaged          | load `node.copy`; without it, as for I5          |
//! | I17 | `identity/update`, altered or unreadable  | corruption after such a crash          | load the other files                             |

mod applicant;
mod certificates;
mod rotation;
mod stored;
mod token;

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use applicant::Applicant;
pub use certificates::{Ca, WITHIN_VALIDITY, fingerprint, public_key, requested_key};
use engine::ids::{ClusterId, IdGenerator, NodeId};
use engine::io::{random_u128, unix_ms};
use raft::state::record::{Member, MemberRecord};
pub use stored::{load, load_and_repair, salvage, save};
pub use token::Token;
use zeroize::Zeroizing;

use crate::data_dir::files;
use crate::data_dir::record::RecordType;
use crate::data_dir::remedy::Remedy;
use crate::data_dir::{self, DataDir};
use crate::error::{Error, Result};

const NODE_RECORD: RecordType = RecordType {
    tag: *b"node",
    version: 1,
};
const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
const NEXT_CA_KEY: &str = "next-ca.key";
const NODE_CERTIFICATE: &str = "node.pem";
const NODE_KEY: &str = "node.key";
const NODE: &str = "node";
const NODE_COPY: &str = "node.copy";
/// The maximum length of a name or label.
pub const LABEL_BYTES_MAX: usize = 64;

/// A node's stored description of itself. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeRecord {
    /// The cluster's id: 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub cluster: Vec<u8>,
    /// The node's id: 16 bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub node: Vec<u8>,
    /// The cluster's display name.
    #[prost(string, tag = "3")]
    pub cluster_name: String,
    /// The node's display name.
    #[prost(string, tag = "4")]
    pub node_name: String,
    /// The address of the cluster port.
    #[prost(string, tag = "5")]
    pub listen: String,
    /// Label: the machine. Shards of a blob are spread over hosts.
    #[prost(string, tag = "6")]
    pub host: String,
    /// Label: the zone. Shards of a blob are spread over zones first.
    #[prost(string, tag = "7")]
    pub zone: String,
    /// Label: the capacity of this node in bytes, its weight in placement.
    #[prost(uint64, tag = "8")]
    pub capacity_bytes: u64,
    /// When the record was created, milliseconds since 1970.
    #[prost(uint64, tag = "9")]
    pub created_unix_ms: u64,
    /// The member's number in the cluster. Old records of a cluster's first node do not have it: see
    /// [`NodeRecord::number`].
    #[prost(uint32, tag = "10")]
    pub number: u32,
    /// The address that other nodes connect to; empty if it is the listen address.
    #[prost(string, tag = "11")]
    pub advertise: String,
    // Tag 12 is reserved: it held the addresses of the members.
    /// The members, by number, as this node last knew them. It trusts them until its own metadata supersedes this list.
    #[prost(btree_map = "uint32, message", tag = "13")]
    pub members: BTreeMap<u32, MemberRecord>,
    /// The random number that the cluster's last recovery chose, or 0 if there was no recovery. Nodes on different
    /// timelines reject each other.
    #[prost(fixed64, tag = "14")]
    pub timeline: u64,
}

impl NodeRecord {
    /// The cluster's id, whose length was checked when the record was read or made.
    pub fn cluster_id(&self) -> ClusterId {
        ClusterId(self.cluster.as_slice().try_into().unwrap_or_default())
    }

    /// The node's id.
    pub fn node_id(&self) -> NodeId {
        NodeId(self.node.as_slice().try_into().unwrap_or_default())
    }

    /// The address of the cluster port, which was checked when the record was read or made.
    pub fn listen_address(&self) -> SocketAddr {
        self.listen.parse().unwrap_or(crate::config::LISTEN_ADDRESS)
    }

    /// The member's number in the cluster: 1 for the node that `init` created.
    pub fn number(&self) -> u16 {
        u16::try_from(self.number).unwrap_or(u16::MAX).max(1)
    }

    /// Returns the address that other nodes connect to while this node listens on `listen`.
    pub fn advertised(&self, listen: SocketAddr) -> String {
        if self.advertise.is_empty() {
            listen.to_string()
        } else {
            self.advertise.clone()
        }
    }

    /// Returns the value of [`NodeRecord::members`] for these members: only the fields that a connection needs.
    pub fn known_members<'a>(
        members: impl IntoIterator<Item = &'a Member>,
    ) -> BTreeMap<u32, MemberRecord> {
        let mut known = BTreeMap::new();
        for Member { number, record } in members {
            let entry = MemberRecord {
                node_id: record.node_id,
                name: record.name.clone(),
                address: record.address.clone(),
                public_key: record.public_key.clone(),
                state: record.state,
                is_detached: record.is_detached,
                ..MemberRecord::default()
            };
            known.insert(u32::from(*number), entry);
        }
        known
    }

    /// Whether another member has a copy of the metadata.
    pub fn has_peers(&self) -> bool {
        self.peer_count() > 0
    }

    /// Returns the way to recover this node if its data directory is damaged.
    pub fn remedy(&self) -> Remedy {
        Remedy::with_peers(self.peer_count())
    }

    fn peer_count(&self) -> usize {
        let others = self
            .members
            .iter()
            .filter(|(number, _)| **number != u32::from(self.number()));
        others
            .filter(|(_, member)| member.is_counted() && !member.is_detached)
            .count()
    }

    /// Whether the ids and addresses are well-formed.
    pub fn is_valid(&self) -> bool {
        self.cluster.len() == 16
            && self.node.len() == 16
            && self.listen.parse::<SocketAddr>().is_ok()
            && (self.advertise.is_empty()
                || crate::config::parse_host_port(&self.advertise).is_ok())
    }

    /// Checks the name and the labels.
    pub fn check_labels(&self) -> Result<()> {
        check_label("node", &self.node_name)?;
        check_label("host", &self.host)?;
        check_label("zone", &self.zone)
    }

    fn check(&self, path: &Path) -> Result<()> {
        if self.is_valid() {
            return Ok(());
        }
        Err(Error::damaged(format!(
            "{} has an invalid id or address",
            path.display()
        )))
    }
}

/// A loaded identity: the node's record and keys.
#[derive(Clone)]
pub struct Identity {
    /// The node record.
    pub record: NodeRecord,
    /// The certificates of the trusted CAs, PEM; see [`Identity::trusted`].
    pub ca_certificate: String,
    /// The node's certificate, PEM.
    pub node_certificate: String,
    /// The node's key, PEM.
    pub node_key: Zeroizing<String>,
    /// The CA, if this node has the CA key.
    pub ca: Option<Ca>,
    /// The key of the CA that a rotation introduces, PEM.
    pub next_ca_key: Option<Zeroizing<String>>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Identity")
            .field("record", &self.record)
            .finish_non_exhaustive()
    }
}

/// Returns the path of the identity directory.
pub fn identity_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(data_dir::IDENTITY_DIR)
}

/// Returns the path of the directory that becomes [`identity_dir`] when a join completes.
fn joining_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("identity.join")
}

/// Whether a data directory holds a node.
pub fn exists(data_dir: &Path) -> bool {
    identity_dir(data_dir).exists()
}

/// Whether a data directory is known to hold no node. Unlike the negation of [`exists`], this is false if the
/// directory cannot be read.
pub fn is_absent(data_dir: &Path) -> bool {
    matches!(identity_dir(data_dir).try_exists(), Ok(false))
}

/// Returns the record of a new cluster's first node. Fails if the data directory already holds a node.
///
/// `record` holds the operator's choices: names, addresses, labels. A capacity of 0 means the size of the file system.
pub fn prepare_founder(data: &DataDir, record: &NodeRecord) -> Result<NodeRecord> {
    refuse_used(data.path())?;
    discard(&joining_dir(data.path()))?;
    Ok(NodeRecord {
        cluster: new_id(),
        number: 1,
        ..complete_record(record)
    })
}

/// Creates the identity of the node that `record` describes, with a new key and a new CA. Replaces the remains of a
/// damaged identity.
pub fn create(data: &DataDir, record: NodeRecord) -> Result<NodeRecord> {
    let identity = certificates::new_cluster_identity(record)?;
    if exists(data.path()) {
        save(data.path(), &identity)?;
        return Ok(identity.record);
    }

    let contents = stored::Contents::of(&identity);
    let files: Vec<_> = contents
        .files()
        .into_iter()
        .filter(|(_, bytes)| !bytes.is_empty())
        .collect();
    write_dir(data, &identity_dir(data.path()), &files)?;
    Ok(identity.record)
}

/// Creates a directory with these files atomically.
fn write_dir(data: &DataDir, target: &Path, files: &[(&str, &[u8])]) -> Result<()> {
    let temp = data.path().join("identity.new");
    discard(&temp)?;
    files::make_private_dir(&temp)?;

    for (name, bytes) in files {
        files::create_secret(&temp.join(name), bytes)?;
    }

    // Sync before the rename, so that a crash cannot leave an incomplete directory under the final name.
    files::sync_dir(&temp)?;
    rename(data, &temp, target)
}

fn rename(data: &DataDir, from: &Path, to: &Path) -> Result<()> {
    std::fs::rename(from, to).map_err(|error| files::cannot("write", to, &error))?;
    files::sync_dir(data.path())?;
    // The entry of the data directory itself must be durable as well.
    files::sync_dir(data.path().parent().unwrap_or(Path::new("/")))
}

/// Fails if the data directory holds a node.
pub fn refuse_used(data_dir: &Path) -> Result<()> {
    if exists(data_dir) {
        return Err(Error::refused(format!(
            "{} already holds a node: run `hamster serve --data-dir {0}`, or give another \
             --data-dir",
            data_dir.display()
        )));
    }
    refuse_orphaned_data(data_dir)
}

/// Fails if the data directory holds a node's data without its identity, because a new identity would take over that
/// data.
fn refuse_orphaned_data(data_dir: &Path) -> Result<()> {
    if !data_dir::holds_data(data_dir)? {
        return Ok(());
    }
    Err(Error::refused(format!(
        "{} holds a node's data, but its identity directory is missing: give another \
         --data-dir, or {}",
        data_dir.display(),
        raft::RESTORE_ADVICE
    )))
}

/// Returns the error for an invalid identity file.
pub fn invalid_file(file: &str, error: &dyn fmt::Display) -> Error {
    Error::damaged(format!(
        "identity/{file} in the data directory is invalid ({error})"
    ))
}

/// This machine's host name, or `localhost` if it has none.
pub fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = name.trim();
    if name.is_empty() || check_label("host", name).is_err() {
        "localhost".to_owned()
    } else {
        name.to_owned()
    }
}

/// Validates a name or label: visible ASCII, 1 to 64 bytes. The error names `flag`.
pub fn check_label(flag: &str, text: &str) -> Result<()> {
    let is_valid = !text.is_empty()
        && text.len() <= LABEL_BYTES_MAX
        && text.bytes().all(|byte| byte.is_ascii_graphic());
    if is_valid {
        return Ok(());
    }
    Err(Error::usage(format!(
        "--{flag} takes 1 to {LABEL_BYTES_MAX} visible ASCII characters without spaces"
    )))
}

/// Adds a new id and the creation time to a new node's record.
fn complete_record(record: &NodeRecord) -> NodeRecord {
    NodeRecord {
        node: new_id(),
        created_unix_ms: unix_ms(),
        ..record.clone()
    }
}

fn new_id() -> Vec<u8> {
    IdGenerator::new().next(unix_ms(), random_u128()).to_vec()
}

fn discard(dir: &Path) -> Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(files::cannot("remove", dir, &error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
