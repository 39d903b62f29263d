//! The levels of admin operations, and of their callers.
//!
//! Object Lock applies even to the root credential. An S3 credential must therefore not reach any operation that can
//! destroy stored data, either by itself or together with other calls, because that would bypass the lock. The table in
//! [`super::api`] assigns the levels, and its dispatch enforces them.

use std::fmt;
use std::rc::Rc;

use raft::state::audit::Actor;
use raft::state::command::Authority;
use schemars::JsonSchema;
use serde::Serialize;

use crate::cluster::{ErrorCode, RpcResult};

/// What an operation can do. A caller of one level may also run the operations of the lower levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// The operation changes nothing, and reveals neither a secret nor the contents of an object.
    Observe,
    /// The operation changes the cluster, but can neither destroy data nor reduce redundancy.
    Operate,
    /// The operation can destroy data, reduce redundancy or reveal the cluster's keys. Only a node's own key has this
    /// level.
    Local,
}

impl fmt::Display for Level {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Level::Observe => "observe",
            Level::Operate => "operate",
            Level::Local => "local",
        })
    }
}

/// The level that some or all requests of an operation need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The level.
    pub level: Level,
    /// Describes the requests that need the level, as a clause that follows "if"; `None` for all
    /// requests.
    pub condition: Option<&'static str>,
}

impl Requirement {
    /// Checks that a caller of this level meets the requirement of the named operation.
    ///
    /// # Errors
    /// Returns [`ErrorCode::Denied`] if the caller's level is too low. The message says how to obtain the level.
    pub fn check(self, operation: &str, caller: Level) -> RpcResult<()> {
        if caller >= self.level {
            return Ok(());
        }

        let next_step = if self.level == Level::Local {
            "no S3 credential has that level, so run the `hamster` command on a node's machine, \
             with --data-dir instead of --endpoint"
        } else {
            "this key is read-only, so use the root credential or an admin key"
        };
        Err(ErrorCode::Denied.with(format!("{operation} needs {self}: {next_step}")))
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the level {}", self.level)?;
        match self.condition {
            Some(condition) => write!(out, " if {condition}"),
            None => Ok(()),
        }
    }
}

/// Checks a caller against this core's current records. Returns the records that give the caller its level; `None` if
/// the caller has lost that level.
pub(crate) type Authorise = Rc<dyn Fn() -> Option<Authority>>;

/// The authenticated caller of an operation.
pub struct Caller<'a> {
    /// Who the caller is, for the audit log.
    pub actor: &'a Actor,
    /// The highest level that the caller may use.
    pub level: Level,
    /// Checks the caller again before a commit. It is `None` for this node's own key, because apply already ignores the
    /// commands of a removed member.
    pub authorise: Option<Authorise>,
}
