//! The audit record of one change, and the actor who made the change. Field numbers are frozen.

use std::borrow::Cow;
use std::fmt;

use crate::state::command::CommandKind;
use crate::state::record::{KeyRecord, Record};

/// The maximum length of a record's details, in bytes. The longest allowed policy fits, so nobody can hide a statement
/// from the log by padding the policy.
pub const DETAILS_BYTES_MAX: usize = 24 << 10;
/// The maximum length of a record's action, person and error, bytes.
const TEXT_BYTES_MAX: usize = 1200;
/// The maximum length of an encoded record, bytes. Apply enforces it, so it is frozen.
const RECORD_BYTES_MAX: usize = 30 << 10;

/// The route by which a change reached the cluster. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Route {
    /// A node made the change itself, in a background job or because of a startup flag.
    Cluster = 0,
    /// The S3 port.
    S3 = 1,
    /// A session of the console.
    Console = 2,
    /// A signed request to the admin port, such as a command with `--endpoint`.
    AdminApi = 3,
    /// `mc admin`.
    MinioAdmin = 4,
    /// A command with access to a node's data directory.
    Node = 5,
    /// A node with a join token.
    Join = 6,
    /// The IAM API.
    Iam = 7,
}

impl Route {
    /// The route's name in the log and in `hamster audit`.
    pub fn name(self) -> &'static str {
        match self {
            Route::Cluster => "cluster",
            Route::S3 => "s3",
            Route::Console => "console",
            Route::AdminApi => "admin-api",
            Route::MinioAdmin => "mc-admin",
            Route::Node => "node",
            Route::Join => "join",
            Route::Iam => "iam",
        }
    }
}

/// Who makes a request, and from where. The default is the cluster itself.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Actor {
    /// The stored [`Route`]; read it with `route()`.
    #[prost(enumeration = "Route", tag = "1")]
    pub route: i32,
    /// The name of the key or the role; empty if the request has none.
    #[prost(string, tag = "2")]
    pub key: String,
    /// The person who assumed the role, or the Unix user and the certificate of a command run on a node; otherwise
    /// empty.
    #[prost(string, tag = "3")]
    pub person: String,
    /// The client's IP address; empty if it is not known.
    #[prost(string, tag = "4")]
    pub address: String,
    /// Whether the request has temporary credentials.
    #[prost(bool, tag = "5")]
    pub is_session: bool,
}

impl Actor {
    /// Returns the name of the actor's *account*, to which the limits on audit records and log lines apply. The special
    /// names have parentheses, which no key's name has. Apply depends on these names, so they are frozen.
    ///
    /// Temporary credentials are handed to other people, so sessions have an account of their own and cannot use up the
    /// account of their key.
    pub fn account(&self) -> Cow<'_, str> {
        match self.route() {
            Route::Cluster => "(cluster)".into(),
            Route::Node | Route::Join => "(node)".into(),
            _ if self.key.is_empty() => "(anonymous)".into(),
            _ if self.is_session => format!("{} (sessions)", self.key).into(),
            _ => self.key.as_str().into(),
        }
    }

    /// Whether the actor has the same access as a member of the cluster, and so could destroy the audit log anyway.
    pub(super) fn is_trusted(&self) -> bool {
        matches!(self.route(), Route::Cluster | Route::Node | Route::Join)
    }
}

impl fmt::Display for Actor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Actor { key, person, .. } = self;
        match self.route() {
            Route::Cluster => write!(out, "the cluster itself"),
            Route::Join => write!(out, "the holder of a join token"),
            Route::Node => write!(out, "{person}"),
            _ if key.is_empty() => write!(out, "an anonymous caller"),
            _ if person.is_empty() => write!(out, "the key {key}"),
            _ => write!(out, "{person} as the role {key}"),
        }?;

        if !self.address.is_empty() {
            write!(out, " from {}", self.address)?;
        }
        Ok(())
    }
}

/// The record of one change. It never contains a secret.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AuditRecord {
    /// Increases with each record, and is the same on all nodes. Set by apply.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The cluster's time of the change, milliseconds since 1970. Set by apply.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// Who made the change.
    #[prost(message, required, tag = "3")]
    pub actor: Actor,
    /// The name of the node that proposed the change.
    #[prost(string, tag = "4")]
    pub node: String,
    /// What was done, as in "delete the bucket photos".
    #[prost(string, tag = "5")]
    pub action: String,
    /// The new values as a JSON object, cut off at [`DETAILS_BYTES_MAX`]; empty if there are none.
    #[prost(string, tag = "6")]
    pub details: String,
    /// Why a [`RecordOperation`] failed; empty for a success.
    #[prost(string, tag = "7")]
    pub error: String,
    /// Whether the change revokes or disables a key. The audit log never refuses such a change.
    #[prost(bool, tag = "8")]
    pub is_revocation: bool,
    /// Whether the change is one that a key may make at any rate, such as creating a private bucket. Set by apply.
    #[prost(bool, tag = "9")]
    pub is_routine: bool,
}

impl AuditRecord {
    /// Creates the record of a command. Returns `None` if the command's kind is not audited, or if the command is only
    /// housekeeping.
    pub(crate) fn of(command: &CommandKind, mut actor: Actor, node: String) -> Option<AuditRecord> {
        let mut action = command.describe()?;
        let mut details = command.audit_details()?;

        // The cluster never chooses a secret itself. If it changes the credentials, it has only re-encrypted the
        // secret, and the record must not read like a rotation.
        if let CommandKind::ChangeKey(change) = command.operation()
            && let (Some(old), Some(new)) = (&change.old, &change.new)
            && actor.route() == Route::Cluster
            && old.pairs != new.pairs
        {
            action = format!("encrypt again the secret of the access key {}", change.name);
            details.clear();
        }

        // One change of a named policy can make the cluster translate the policies of thousands of keys again, so leave
        // out the details.
        if let CommandKind::ChangeKey(change) = command.operation()
            && let (Some(old), Some(new)) = (&change.old, &change.new)
            && actor.route() == Route::Cluster
            && old.policy != new.policy
        {
            action = format!("translate the policies of the access key {}", change.name);
            details.clear();
        }

        let error = match command.operation() {
            CommandKind::RecordOperation(operation) => operation.error.clone(),
            _ => String::new(),
        };
        let is_revocation = match command.operation() {
            CommandKind::ChangeKey(change) => match (&change.old, &change.new) {
                (_, None) => true,
                (Some(old), Some(new)) => {
                    revokes_from_iam_user(old, new) || (new.is_disabled && !old.is_disabled)
                }
                (None, Some(_)) => false,
            },
            _ => false,
        };

        actor.person = cut_off(actor.person, TEXT_BYTES_MAX);
        Some(AuditRecord {
            id: 0,
            at_ms: 0,
            actor,
            node,
            action: cut_off(action, TEXT_BYTES_MAX),
            details: cut_off(details, DETAILS_BYTES_MAX),
            error: cut_off(error, TEXT_BYTES_MAX),
            is_revocation,
            is_routine: false,
        })
    }

    /// Returns `ok`, or the error.
    pub fn result(&self) -> &str {
        if self.error.is_empty() {
            "ok"
        } else {
            &self.error
        }
    }

    /// Whether apply can store this record, which arrived in a command.
    pub(super) fn is_storable(&self) -> bool {
        let account = self.actor.account();
        prost::Message::encoded_len(self) <= RECORD_BYTES_MAX
            && account.len() <= 128
            && !account.contains('\0')
    }
}

/// Whether a change deletes or deactivates credentials of an IAM user, or deletes one of the user's policies. Each of
/// those was added by an earlier audited change.
fn revokes_from_iam_user(old: &KeyRecord, new: &KeyRecord) -> bool {
    let Some((old_user, new_user)) = old.iam.as_ref().zip(new.iam.as_ref()) else {
        return false;
    };
    new.pairs.len() < old.pairs.len()
        || new.current_pairs().count() < old.current_pairs().count()
        || new_user.policies.len() < old_user.policies.len()
}

impl Record for AuditRecord {
    const NAME: &'static str = "audit record";
}

/// Shortens a text to at most `bytes_max`, and ends it with an ellipsis if anything is left out.
fn cut_off(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max - "...".len()));
        text.push_str("...");
    }
    text
}

/// A command that records an admin operation, such as the download of a backup, which may have no other command. It
/// changes nothing but the audit log.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordOperation {
    /// The operation's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The operation's request as JSON, without secrets.
    #[prost(string, tag = "2")]
    pub arguments: String,
    /// Why the operation failed; empty for a success.
    #[prost(string, tag = "3")]
    pub error: String,
}

impl RecordOperation {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("run the operation {}", self.name))
    }
}
