//! Who has made a change, as a bucket's history and its settings record it.

use std::fmt;

/// The name of the root credential, which no access key may have.
pub const ROOT_NAME: &str = "root";

/// What kind of caller has made a change. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum CallerKind {
    /// The change was made before generation 10, or while the cluster reached it.
    Unknown = 0,
    /// A client with an access key, a role or the root credential.
    Key = 1,
    /// A client without credentials.
    Anonymous = 2,
    /// An operator on a node.
    Node = 3,
    /// A lifecycle rule.
    Lifecycle = 4,
    /// Another site, which replicates to this one with a key.
    Replication = 5,
    /// A rewind that was started with an access key.
    RewindByKey = 6,
    /// A rewind that an operator has started on a node.
    RewindOnNode = 7,
}

/// The caller of a change.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Message)]
pub struct Caller {
    /// Read it with `kind()`.
    #[prost(enumeration = "CallerKind", tag = "1")]
    pub kind: i32,
    /// The name of the key or the role, or the id of the lifecycle rule; empty for other kinds.
    #[prost(string, tag = "2")]
    pub name: String,
    /// For temporary credentials: the person who has signed on, or else the key that has assumed the role.
    #[prost(string, tag = "3")]
    pub person: String,
}

impl Caller {
    /// Returns a caller without a person.
    pub fn new(kind: CallerKind, name: &str) -> Caller {
        Caller {
            kind: kind.into(),
            name: name.to_owned(),
            person: String::new(),
        }
    }

    /// Whether the caller is a rewind.
    pub fn is_rewind(&self) -> bool {
        matches!(
            self.kind(),
            CallerKind::RewindByKey | CallerKind::RewindOnNode
        )
    }

    /// Whether the caller is a client, or may be one. A rewind never undoes what a client has changed since its preview.
    pub fn is_client(&self) -> bool {
        self.kind() != CallerKind::Lifecycle && !self.is_rewind()
    }
}

/// Clients choose the names of rules and persons, so those are quoted and escaped.
impl fmt::Display for Caller {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind() {
            CallerKind::Unknown => write!(out, "an unknown caller"),
            CallerKind::Key => write!(out, "key {name}"),
            CallerKind::Anonymous => write!(out, "an anonymous caller"),
            CallerKind::Node => write!(out, "an operator on a node"),
            CallerKind::Lifecycle => write!(out, "lifecycle rule {name:?}"),
            CallerKind::Replication => write!(out, "replication with key {name}"),
            CallerKind::RewindByKey => write!(out, "a rewind by key {name}"),
            CallerKind::RewindOnNode => write!(out, "a rewind on a node"),
        }?;

        if !self.person.is_empty() {
            write!(out, " for {:?}", self.person)?;
        }
        Ok(())
    }
}
