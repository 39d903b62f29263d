//! Identifies who made a change. A bucket records this in its history, and for each of its settings.

use std::fmt;

/// The name of the root credentials, which no access key may have.
pub const ROOT_NAME: &str = "root";

/// The kind of caller that made a change. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum CallerKind {
    /// The change was made before generation 10, or during the upgrade to it.
    Unknown = 0,
    /// A client with an access key, a role or the root credentials.
    Key = 1,
    /// A client without credentials.
    Anonymous = 2,
    /// An operator on a node.
    Node = 3,
    /// A lifecycle rule.
    Lifecycle = 4,
    /// Another site, which uses an access key to replicate to this site.
    Replication = 5,
    /// A rewind that was started with an access key.
    RewindByKey = 6,
    /// A rewind that an operator has started on a node.
    RewindOnNode = 7,
}

/// The caller of a change.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Message)]
pub struct Caller {
    /// The stored [`CallerKind`]; read it with `kind()`.
    #[prost(enumeration = "CallerKind", tag = "1")]
    pub kind: i32,
    /// The name of the key or the role, or the id of the lifecycle rule; empty for other kinds.
    #[prost(string, tag = "2")]
    pub name: String,
    /// For temporary credentials: the person who signed on, or else the key that assumed the role.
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

    /// Whether the caller is a client, or is unknown and so may be a client. A rewind never undoes a change that a
    /// client made after the rewind's preview.
    pub fn is_client(&self) -> bool {
        self.kind() != CallerKind::Lifecycle && !self.is_rewind()
    }
}

/// Clients choose the names of rules and persons, so these names are quoted and escaped.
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
