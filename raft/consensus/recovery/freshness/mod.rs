//! Decides whether this node's data directory may take part in Raft.
//!
//! Raft assumes that a member never forgets a vote or an acknowledged entry. A directory that was
//! emptied, restored from a backup or copied breaks that assumption. Signs of such a directory can
//! appear at several points while a node starts or runs, and [`judge`] evaluates each sign. The
//! [fence](super::fence::Fence) enforces the verdict.
//!
//! |     | when            | evidence                                                           | verdict     |
//! |-----|-----------------|--------------------------------------------------------------------|-------------|
//! | F1  | no log          | the founder, unless it was just initialised or is resynchronising  | stale       |
//! | F2  | no log          | any other node                                                     | unconfirmed |
//! | F3  | startup         | the incarnation log says that the directory is stale               | stale       |
//! | F4  | startup         | there is no incarnation log                                        | unconfirmed |
//! | F5  | startup         | the incarnation log is a copy, or is still unconfirmed             | unconfirmed |
//! | F6  | startup         | the node is resynchronising                                        | unconfirmed |
//! | F7  | startup         | none of these                                                      | fresh       |
//! | F8  | peer connects   | the peer knows a committed incarnation that is not recorded here   | stale       |
//! | F9  | peer connects   | the peer knows an acknowledged entry that is missing from the log  | stale       |
//! | F10 | peer connects   | the peer knows a later membership, and this node is the only voter | stale       |
//! | F11 | peer connects   | F8 or F9 from an unknown peer, while members may still answer      | disputed    |
//! | F12 | peer connects   | F8 or F9, but the quorum confirms this incarnation                 | disputed    |
//! | F13 | peer connects   | none of these                                                      | fresh       |
//! | F14 | leader appends  | the leader's log contradicts an entry known to be committed        | stale       |
//! | F15 | entry applied   | the leader's digest of the log differs from this node's            | stale       |
//! | F16 | start committed | apply rejected the start: the previous incarnation is not recorded | stale       |
//! | F17 | start committed | apply accepted the start                                           | fresh       |
//!
//! An *incarnation* is one run of the node. Each incarnation commits a *start* entry through Raft, and records it in
//! the data directory's [*incarnation log*](incarnations). The *founder* is the node on which `hamster init` ran. A
//! node is *resynchronising* if it has discarded a damaged log or store, and is fetching the metadata from the cluster
//! again.
//!
//! [`reconcile`](super::reconcile) checks that the log and the store belong together. The `recovery` module of the node
//! crate lists the other detectors.

pub(crate) mod digest;
pub(crate) mod incarnations;

use std::fmt;

use incarnations::IncarnationLog;

use crate::state::record::DigestRecord;

/// Something that the node has learned about its data directory.
#[derive(Clone, Copy)]
pub enum Evidence<'a> {
    /// The node has found neither a log nor a store.
    NoLog {
        is_founder: bool,
        /// `hamster init` ran in this directory (not in one that it was copied from), and no startup has completed
        /// since.
        founds: bool,
        resyncs: bool,
    },
    /// The node has read its incarnation log; `None` if there is none.
    Start {
        incarnations: Option<&'a IncarnationLog>,
        resyncs: bool,
    },
    /// A peer has reported its last known state of this node.
    Peer(PeerClaim, OwnState<'a>),
    /// The current leader's log contradicts the committed entry at this index.
    LeaderContradicts(u64),
    /// The digests that this node and the leader have for the same part of the log.
    Digests {
        own: DigestRecord,
        leader: DigestRecord,
    },
    /// The node has applied its own start, and has read its latest incarnation back.
    StartCommitted {
        own_nonce: u64,
        latest_nonce: u64,
        latest_incarnation: u32,
    },
}

/// A peer's last known state of this node.
#[derive(Clone, Copy)]
pub struct PeerClaim {
    /// Whether this node knows the peer as a member.
    pub is_member: bool,
    /// The number of this node's latest committed incarnation.
    pub incarnation: u32,
    /// The nonce of that incarnation.
    pub nonce: u64,
    /// The last committed log index that this node has acknowledged.
    pub acknowledged: u64,
    /// The log index of the latest membership.
    pub membership: u64,
}

/// The state against which a [`PeerClaim`] is checked.
#[derive(Clone, Copy)]
pub struct OwnState<'a> {
    /// `None` if the incarnation log was lost together with the Raft log, and no incarnation has been committed since.
    pub incarnations: Option<&'a IncarnationLog>,
    /// The index at which the log ends.
    pub log_index: u64,
    /// The log index of the latest membership.
    pub membership: Option<u64>,
    pub is_only_voter: bool,
    /// Whether this incarnation has applied its own start.
    pub has_started: bool,
    pub resyncs: bool,
    /// Whether known members have answered, or may still do so.
    pub may_hear_members: bool,
    /// Whether the node is current, and the cluster's record of this node refers to this incarnation.
    pub is_confirmed_by_quorum: bool,
}

/// The conclusion from a piece of evidence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// There is no sign that the directory is stale.
    Fresh,
    /// The directory may be stale, but there is no proof. The node stays out of Raft until enough
    /// voters have answered.
    Unconfirmed,
    /// A peer claims that the directory is stale. This node rejects the claim and refuses the peer.
    Disputed(Dispute),
    /// The directory is stale. The process exits, and the node refuses to start again.
    Stale(Cause),
}

/// Why a directory is stale. Its text completes "this data directory is stale: ...".
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    FounderWithoutLog,
    /// The cause that an earlier incarnation recorded, as text.
    Recorded(String),
    /// The incarnation with this number ran on another directory.
    RanElsewhere(u32),
    ShortLog {
        log_index: u64,
        acknowledged: u64,
    },
    ClusterGrew,
    /// The metadata differs from the leader's at or before this log index.
    Diverged(u64),
}

/// Why a peer's claim is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dispute {
    UnknownPeer,
    QuorumDisagrees,
}

/// Applies the table at the top of this module.
pub fn judge(evidence: Evidence<'_>) -> Verdict {
    match evidence {
        Evidence::NoLog {
            is_founder,
            founds,
            resyncs,
        } => {
            if is_founder && !founds && !resyncs {
                Verdict::Stale(Cause::FounderWithoutLog)
            } else {
                Verdict::Unconfirmed
            }
        }
        Evidence::Start {
            incarnations,
            resyncs,
        } => match incarnations {
            Some(incarnations) if !incarnations.stale.is_empty() => {
                Verdict::Stale(Cause::Recorded(incarnations.stale.clone()))
            }
            Some(incarnations) if !incarnations.unconfirmed && !resyncs => Verdict::Fresh,
            _ => Verdict::Unconfirmed,
        },
        Evidence::Peer(claim, own) => judge_claim(claim, own),
        Evidence::LeaderContradicts(index) => Verdict::Stale(Cause::Diverged(index)),
        Evidence::Digests { own, leader } => {
            if own == leader {
                Verdict::Fresh
            } else {
                Verdict::Stale(Cause::Diverged(leader.index))
            }
        }
        Evidence::StartCommitted {
            own_nonce,
            latest_nonce,
            latest_incarnation,
        } => {
            if own_nonce == latest_nonce {
                Verdict::Fresh
            } else {
                Verdict::Stale(Cause::RanElsewhere(latest_incarnation))
            }
        }
    }
}

fn judge_claim(claim: PeerClaim, own: OwnState<'_>) -> Verdict {
    let Some(cause) = contradiction(claim, own) else {
        return Verdict::Fresh;
    };

    if own.is_only_voter {
        return Verdict::Stale(cause);
    }

    // The peer may have joined after a backup from which all members were restored. If the peer is
    // right, known members will make the same claim.
    if !claim.is_member && own.may_hear_members {
        return Verdict::Disputed(Dispute::UnknownPeer);
    }

    // One faulty peer must not stop the cluster.
    if own.is_confirmed_by_quorum {
        return Verdict::Disputed(Dispute::QuorumDisagrees);
    }
    Verdict::Stale(cause)
}

/// Returns the sign of staleness, if the peer remembers something that this node has forgotten.
fn contradiction(claim: PeerClaim, own: OwnState<'_>) -> Option<Cause> {
    if let Some(incarnations) = own.incarnations
        && incarnations.lacks(claim.nonce, claim.incarnation)
    {
        return Some(Cause::RanElsewhere(claim.incarnation));
    }

    // An incarnation that has applied its own start holds every entry committed before that start.
    // A resynchronising node has discarded its log on purpose.
    if own.log_index < claim.acknowledged && !own.has_started && !own.resyncs {
        return Some(Cause::ShortLog {
            log_index: own.log_index,
            acknowledged: claim.acknowledged,
        });
    }

    // While this node is the only voter, no membership can be committed without it.
    if own.is_only_voter && own.membership < Some(claim.membership) {
        return Some(Cause::ClusterGrew);
    }
    None
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Cause::FounderWithoutLog => f.write_str(
                "it belongs to the cluster's founder but has no Raft log. A cluster is founded \
                 only once, in the directory where `hamster init` ran. If this node has never \
                 served, run `hamster init` on an empty directory",
            ),
            Cause::Recorded(text) => f.write_str(text),
            Cause::RanElsewhere(incarnation) => write!(
                f,
                "it has no record of this node's incarnation {incarnation}, so it was emptied or \
                 is an older copy"
            ),
            Cause::ShortLog {
                log_index,
                acknowledged,
            } => write!(
                f,
                "its log ends at entry {log_index}, but this node has acknowledged entry \
                 {acknowledged}"
            ),
            Cause::ClusterGrew => f.write_str("it is a copy from before the cluster grew"),
            Cause::Diverged(index) => write!(
                f,
                "its metadata has diverged from the leader's at or before log entry {index}"
            ),
        }
    }
}

impl fmt::Display for Dispute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Dispute::UnknownPeer => {
                "the caller reports a later state of this node, but is not a known member. If the \
                 cluster was restored from a backup, empty the caller's data directory. Otherwise \
                 this node's directory is stale"
            }
            Dispute::QuorumDisagrees => {
                "the peer reports this node as stale, but the quorum confirms that it is current"
            }
        })
    }
}

#[cfg(test)]
mod tests;
