//! A node's role in the Raft group, as `status` and the metrics report it.

/// A node's current role. Numbers are frozen.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration, serde::Serialize, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[repr(i32)]
pub enum Role {
    /// Raft has not started yet.
    Starting = 0,
    /// Receives the log, and does not vote.
    Learner = 1,
    /// A voter that follows a leader, or waits for one.
    Follower = 2,
    /// Asks for votes.
    Candidate = 3,
    /// Leads, with a quorum.
    Leader = 4,
    /// Was elected, and has lost contact with a quorum.
    Isolated = 5,
    /// Raft has stopped.
    Shutdown = 6,
}
