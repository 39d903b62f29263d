//! A node's identity: its cluster, id, labels and keys, made once by `init` or `join`.
//!
//! It is stored in `<data-dir>/identity/` (mode 700, files mode 600):
//!
//! | file       | what                                                    |
//! |------------|---------------------------------------------------------|
//! | `ca.pem`   | the certificate authority's certificate                 |
//! | `ca.key`   | its key, which signs new nodes; every member has it     |
//! | `node.pem` | this node's certificate                                 |
//! | `node.key` | its key                                                 |
//! | `node`     | the node record ([`NodeRecord`])                        |
//!
//! The folder is written and synced as `identity.new` and then renamed, so after a crash it exists whole or not at
//! all. A node that wants to join keeps its id and key in a folder `identity.join`, which becomes `identity/` once it is a
//! member. What a crash or an accident may leave:
//!
//! |     | found                                     | meaning                                       | action                                           |
//! |-----|-------------------------------------------|-----------------------------------------------|--------------------------------------------------|
//! | I1  | nothing                                   | never founded                                 | `init` founds; all else refuses and names `init` |
//! | I2  | `identity.new` with some of its files     | `init` or `join` was interrupted              | the next one discards it and starts over         |
//! | I3  | `identity/`, whole                        | founded, even if `init` did not get to say so | load it; `init` and `join` refuse                |
//! | I4  | `identity/` and an `identity.new`         | a copy put beside it                          | load `identity/`                                 |
//! | I5  | no `identity/`, but a node's data         | it was lost                                   | `init`, `serve`, `quickstart` refuse: restore it |
//! | I6  | `identity/` without one of its files      | that file was lost                            | refuse and name it: restore it                   |
//! | I7  | one of them empty, cut or changed         | damage                                        | the same                                         |
//! | I8  | keys, certificates or record of two nodes | a copy of another node's file                 | the same                                         |
//! | I9  | a secret that others may read             | a copy that lost its mode                     | refuse with the `chmod` to run                   |
//! | I10 | `identity` that is not a folder           | an accident                                   | refuse: move it away                             |
//! | I11 | `identity.join`                           | the cluster may have admitted this node       | `join` into that cluster asks as the same node   |
//! | I12 | the same for another cluster, or damaged  | other plans, or damage                        | the next `join` or `init` discards it            |
//! | I13 | `identity/` of a joined node, no `ca.key` | an earlier version's member                   | load it; `token` refuses                         |
//! | I14 | `identity/node.new`                       | a crash while a new address was noted         | load `identity/node`                             |

mod applicant;
mod certificates;
mod token;

use std::collections::BTreeMap;
use std::fmt;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

pub use applicant::Applicant;
#[cfg(sim)]
pub use certificates::mint;
pub use certificates::{Authority, WITHIN_VALIDITY, fingerprint, public_key, requested_key};
use engine::ids::{ClusterId, IdGenerator, NodeId};
use engine::io::{random_u128, unix_ms};
use raft::state::record::MemberRecord;
pub use token::Token;
use zeroize::Zeroizing;

use crate::data_dir::files::{self, Secrecy};
use crate::data_dir::record::{self, Kind};
use crate::data_dir::{self, DataDir};
use crate::error::{Error, Result};

const NODE_RECORD: Kind = Kind { tag: *b"node", version: 1 };
const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
const NODE_CERTIFICATE: &str = "node.pem";
const NODE_KEY: &str = "node.key";
const NODE: &str = "node";
/// The longest name or label.
pub const LABEL_BYTES_MAX: usize = 64;

/// A node's record of itself. Field numbers are frozen.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NodeRecord {
    /// The cluster's id: 16 bytes.
    #[prost(bytes = "vec", tag = "1")]
    pub cluster: Vec<u8>,
    /// The node's id: 16 bytes.
    #[prost(bytes = "vec", tag = "2")]
    pub node: Vec<u8>,
    /// The cluster's name, for people.
    #[prost(string, tag = "3")]
    pub cluster_name: String,
    /// The node's name, for people.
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
    /// When the record was made, milliseconds since 1970.
    #[prost(uint64, tag = "9")]
    pub created_unix_ms: u64,
    /// The member's number in the cluster. Old records of founders lack it: see [`NodeRecord::number`].
    #[prost(uint32, tag = "10")]
    pub number: u32,
    /// What other nodes dial, if that is not the address that the node listens on.
    #[prost(string, tag = "11")]
    pub advertise: String,
    // Tag 12 is reserved: it held the addresses of the members.
    /// The members, by number, when this node joined. The node trusts them until its own metadata knows better.
    #[prost(btree_map = "uint32, message", tag = "13")]
    pub members: BTreeMap<u32, MemberRecord>,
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

    /// The member's number in the cluster: 1 for the founder.
    pub fn number(&self) -> u16 {
        u16::try_from(self.number).unwrap_or(u16::MAX).max(1)
    }

    /// What other nodes dial while this one listens on `listen`.
    pub fn advertised(&self, listen: SocketAddr) -> String {
        if self.advertise.is_empty() { listen.to_string() } else { self.advertise.clone() }
    }

    /// Whether it has what every record has: ids and an address.
    pub fn is_whole(&self) -> bool {
        self.cluster.len() == 16
            && self.node.len() == 16
            && self.listen.parse::<SocketAddr>().is_ok()
            && (self.advertise.is_empty() || crate::config::parse_host_port(&self.advertise).is_ok())
    }

    /// Checks the name and the labels.
    pub fn check_labels(&self) -> Result<()> {
        let labels = [("node", &self.node_name), ("host", &self.host), ("zone", &self.zone)];
        labels.iter().try_for_each(|(what, text)| check_label(what, text))
    }

    fn check(&self, path: &Path) -> Result<()> {
        if self.is_whole() {
            return Ok(());
        }
        Err(Error::refused(format!("{} lacks an id or an address: restore it from a backup", path.display())))
    }
}

/// A loaded identity: the node's record and keys.
pub struct Identity {
    /// The node record.
    pub record: NodeRecord,
    /// The authority's certificate, PEM.
    pub ca_certificate: String,
    /// The node's certificate, PEM.
    pub node_certificate: String,
    /// The node's key, PEM.
    pub node_key: Zeroizing<String>,
    /// The authority, if this node has its key.
    pub authority: Option<Authority>,
}

impl fmt::Debug for Identity {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Identity").field("record", &self.record).finish_non_exhaustive()
    }
}

/// The identity folder of a data directory.
pub fn folder(data_dir: &Path) -> PathBuf {
    data_dir.join("identity")
}

/// The folder that becomes [`folder`] when the node is a member.
fn joining_folder(data_dir: &Path) -> PathBuf {
    data_dir.join("identity.join")
}

/// Whether a data directory holds a node.
pub fn exists(data_dir: &Path) -> bool {
    folder(data_dir).exists()
}

/// Founds a one-node cluster in a data directory. Refuses if it already holds a node.
///
/// `record` says what the operator decided: names, addresses, labels. A capacity of 0 stands for the size of the file
/// system.
pub fn init(data: &DataDir, record: &NodeRecord) -> Result<NodeRecord> {
    refuse_used(data.path())?;
    discard(&joining_folder(data.path()))?;
    let record = NodeRecord { cluster: new_id(), number: 1, ..complete(data, record)? };
    let (identity, ca_key) = certificates::mint(record)?;
    let files = [
        (CA_CERTIFICATE, identity.ca_certificate.as_bytes()),
        (CA_KEY, ca_key.as_bytes()),
        (NODE_CERTIFICATE, identity.node_certificate.as_bytes()),
        (NODE_KEY, identity.node_key.as_bytes()),
        (NODE, &record::encode(NODE_RECORD, &identity.record)),
    ];
    data.leave_founding_mark()?;
    write_folder(data, &folder(data.path()), &files)?;
    Ok(identity.record)
}

/// Writes a folder that appears whole or not at all.
fn write_folder(data: &DataDir, target: &Path, files: &[(&str, &[u8])]) -> Result<()> {
    let fresh = data.path().join("identity.new");
    discard(&fresh)?;
    files::make_private_dir(&fresh)?;
    files.iter().try_for_each(|(name, bytes)| files::create_secret(&fresh.join(name), bytes))?;
    files::sync_dir(&fresh)?;
    rename(data, &fresh, target)
}

fn rename(data: &DataDir, from: &Path, to: &Path) -> Result<()> {
    std::fs::rename(from, to).map_err(|error| files::cannot("write", to, &error))?;
    files::sync_dir(data.path())?;
    // The entry of the data directory itself must be durable as well.
    files::sync_dir(data.path().parent().unwrap_or(Path::new("/")))
}

/// Notes what other nodes dial from now on.
pub fn advertise(data: &DataDir, record: &mut NodeRecord, address: &str) -> Result<()> {
    if record.advertise == address {
        return Ok(());
    }
    address.clone_into(&mut record.advertise);
    files::replace_secret(&folder(data.path()).join(NODE), &record::encode(NODE_RECORD, record))
}

/// Loads the identity of a data directory, checking every file.
pub fn load(data_dir: &Path) -> Result<Identity> {
    let folder = folder(data_dir);
    match std::fs::metadata(&folder) {
        Ok(meta) if meta.is_dir() => {}
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(files::cannot("read", &folder, &error));
        }
        Ok(_) => {
            return Err(Error::refused(format!(
                "{} is not a folder: move it away, and restore the node's identity from a backup",
                folder.display()
            )));
        }
        Err(_) => {
            refuse_orphaned_data(data_dir)?;
            return Err(Error::refused(format!(
                "no node in {}: run `hamster init --data-dir {0}` for a new cluster, or `hamster join` to enter one",
                data_dir.display()
            )));
        }
    }
    let there = |name: &str| match folder.join(name) {
        path if path.exists() => Ok(path),
        path => Err(Error::refused(format!("{} is missing: restore it from a backup", path.display()))),
    };
    let path = there(NODE)?;
    let record: NodeRecord = record::decode(NODE_RECORD, &files::read(&path, Secrecy::Secret)?, &path)?;
    record.check(&path)?;
    let ca_certificate = files::read_text(&there(CA_CERTIFICATE)?, Secrecy::Public)?;
    let authority = match there(CA_KEY) {
        Err(_) if record.number() > 1 => None,
        // Whoever can read it can join the cluster.
        path => Some(Authority::new(&ca_certificate, &files::read_secret_text(&path?, Secrecy::Secret)?)?),
    };
    let node_certificate = files::read_text(&there(NODE_CERTIFICATE)?, Secrecy::Public)?;
    let node_key = files::read_secret_text(&there(NODE_KEY)?, Secrecy::Secret)?;
    let identity = Identity { record, ca_certificate, node_certificate, node_key, authority };
    certificates::check(&identity)?;
    Ok(identity)
}

/// Refuses a data directory that holds a node.
fn refuse_used(data_dir: &Path) -> Result<()> {
    if exists(data_dir) {
        return Err(Error::refused(format!(
            "{} already holds a node: run `hamster serve --data-dir {0}`, or give another --data-dir",
            data_dir.display()
        )));
    }
    refuse_orphaned_data(data_dir)
}

/// Refuses a data directory that holds a node's data without its identity: a new identity would take over the data.
fn refuse_orphaned_data(data_dir: &Path) -> Result<()> {
    match data_dir::holds_data(data_dir)? {
        false => Ok(()),
        true => Err(Error::refused(format!(
            "{} holds a node's data, but its folder identity is gone: restore it from a backup, or give another --data-dir",
            data_dir.display()
        ))),
    }
}

/// The error for an unusable file of the identity.
pub fn unfit(file: &str, error: &dyn fmt::Display) -> Error {
    Error::refused(format!(
        "identity/{file} in the data directory is unfit ({error}): restore it from a backup"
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

/// Checks a name or label: visible ASCII, 1 to 64 bytes.
pub fn check_label(what: &str, text: &str) -> Result<()> {
    let fine =
        !text.is_empty() && text.len() <= LABEL_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
    if fine {
        return Ok(());
    }
    Err(Error::usage(format!(
        "--{what} takes 1 to {LABEL_BYTES_MAX} visible ASCII characters without spaces"
    )))
}

/// Adds to a new node's record what the operator did not decide.
fn complete(data: &DataDir, record: &NodeRecord) -> Result<NodeRecord> {
    let capacity_bytes = match record.capacity_bytes {
        0 => file_system_bytes(data.path())?,
        bytes => bytes,
    };
    Ok(NodeRecord { node: new_id(), capacity_bytes, created_unix_ms: unix_ms(), ..record.clone() })
}

fn new_id() -> Vec<u8> {
    IdGenerator::new().next(unix_ms(), random_u128()).to_vec()
}

fn file_system_bytes(data_dir: &Path) -> Result<u64> {
    let stat =
        rustix::fs::statvfs(data_dir).map_err(|error| files::cannot("measure", data_dir, &error.into()))?;
    Ok(stat.f_frsize.saturating_mul(stat.f_blocks))
}

fn discard(fresh: &Path) -> Result<()> {
    match std::fs::remove_dir_all(fresh) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(files::cannot("remove", fresh, &error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
