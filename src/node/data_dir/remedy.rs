//! Chooses the command that brings back a node whose data directory is damaged or stale.
//!
//! The right command depends on the size of the cluster, which the code that finds the damage does not know. That code
//! returns [`Error::Damaged`] or [`Error::Lost`], and [`Remedy::advise`] adds the command later.

use raft::error::RESTORE_ADVICE;

use crate::error::Error;

/// How to bring back a node that cannot start on its data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// The node is the only member.
    Recover,
    /// The only other member has no quorum, so it cannot readmit this node.
    RecoverOneOfTwo,
    /// The other members can form a quorum.
    Readmit,
    /// The list of members is lost too.
    Unknown,
}

impl Remedy {
    /// Returns the remedy for a node with this many other members.
    pub fn with_peers(count: usize) -> Remedy {
        match count {
            0 => Remedy::Recover,
            1 => Remedy::RecoverOneOfTwo,
            _ => Remedy::Readmit,
        }
    }

    /// Appends this remedy to an error about damage. Other errors are returned unchanged.
    pub fn advise(self, error: Error) -> Error {
        match error {
            Error::Damaged(damage) => Error::refused(format!("{damage}: {}", self.command())),
            // Entries may be missing from this node's Raft log, so advise a recovery only if the node has no peers.
            // Otherwise another member may have more entries. Even then the advice says "if", because an outdated copy
            // of the directory does not list the members that joined later.
            Error::Lost { problem, .. } if self == Remedy::Recover => Error::refused(format!(
                "{problem}{} if this is the cluster's only node",
                self.command()
            )),
            other => other,
        }
    }

    fn command(self) -> &'static str {
        match self {
            Remedy::Recover => "run `hamster recover --force`",
            Remedy::RecoverOneOfTwo => {
                "stop the other member, which has no quorum alone, and run `hamster recover --force`"
            }
            Remedy::Readmit => "run `hamster join --readmit` with a join token from another member",
            Remedy::Unknown => RESTORE_ADVICE,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_node_is_never_told_to_join() {
        for error in [
            Error::damaged("lost"),
            Error::lost("lost"),
            Error::cannot_open_metadata(&raft::Error::Stale("lost".to_owned())),
        ] {
            let advised = Remedy::with_peers(0).advise(error).to_string();
            assert!(
                advised.contains("run `hamster recover --force`"),
                "{advised}"
            );
            assert!(!advised.contains("join"), "{advised}");
        }
    }
}
