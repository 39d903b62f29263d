//! The record of one change, and of who has made it. Field numbers are frozen.

use std::borrow::Cow;
use std::fmt;

use crate::state::command::CommandKind;
use crate::state::record::{KeyRecord, Record};

/// The maximum length of a record's details, bytes. The longest policy fits, so padding cannot hide one of its statements.
pub const DETAILS_BYTES_MAX: usize = 24 << 10;
/// The maximum length of a record's action, person and error, bytes.
const TEXT_BYTES_MAX: usize = 1200;
/// The maximum length of an encoded record, bytes. Apply enforces it, so it is frozen.
const RECORD_BYTES_MAX: usize = 30 << 10;

/// The way by which a change has reached the cluster. Numbers are frozen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Route {
    /// A node has made the change itself, in a job or because of a flag with which it was started.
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
    /// Read it with `route()`.
    #[prost(enumeration = "Route", tag = "1")]
    pub route: i32,
    /// The name of the key or the role; empty if the request has none.
    #[prost(string, tag = "2")]
    pub key: String,
    /// Who has assumed the role, or the Unix user and the certificate of a command on a node; otherwise empty.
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
    /// The name under which the actor's records and log lines are limited. No key's name has parentheses. Apply depends on
    /// these names, so they are frozen.
    ///
    /// Sessions are handed to others, so they must not use up the account of their key.
    pub fn account(&self) -> Cow<'_, str> {
        match self.route() {
            Route::Cluster => "(cluster)".into(),
            Route::Node | Route::Join => "(node)".into(),
            _ if self.key.is_empty() => "(anonymous)".into(),
            _ if self.is_session => format!("{} (sessions)", self.key).into(),
            _ => self.key.as_str().into(),
        }
    }

    /// Whether the actor has the access of a member, and so could destroy the audit log anyway.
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

/// One change. It never contains a secret.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct AuditRecord {
    /// Increases with each record, and is the same on all nodes. Set by apply.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The cluster's time of the change, milliseconds since 1970. Set by apply.
    #[prost(uint64, tag = "2")]
    pub at_ms: u64,
    /// Who has made the change.
    #[prost(message, required, tag = "3")]
    pub actor: Actor,
    /// The name of the node that has proposed it.
    #[prost(string, tag = "4")]
    pub node: String,
    /// What was done, as in "delete the bucket photos".
    #[prost(string, tag = "5")]
    pub action: String,
    /// The new values as a JSON object, cut off at [`DETAILS_BYTES_MAX`]; empty if there are none.
    #[prost(string, tag = "6")]
    pub details: String,
    /// Why a [`RecordOperation`] has failed; empty for a success.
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
    /// Describes a command. Returns `None` if its kind is not audited, or if it is only housekeeping.
    pub(crate) fn of(command: &CommandKind, mut actor: Actor, node: String) -> Option<AuditRecord> {
        let mut action = command.describe()?;
        let mut details = command.audit_details()?;

        // The cluster never chooses a secret, so its change of a ciphertext must not read like a rotation.
        if let CommandKind::ChangeKey(change) = command.operation()
            && let (Some(old), Some(new)) = (&change.old, &change.new)
            && actor.route() == Route::Cluster
            && old.pairs != new.pairs
        {
            action = format!("encrypt again the secret of the access key {}", change.name);
            details.clear();
        }

        // One change of a named policy can give thousands of keys a new translation.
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
                    takes_from_iam_user(old, new) || (new.is_disabled && !old.is_disabled)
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

    /// Whether apply can store the record that a command has brought.
    pub(super) fn is_storable(&self) -> bool {
        let account = self.actor.account();
        prost::Message::encoded_len(self) <= RECORD_BYTES_MAX
            && account.len() <= 128
            && !account.contains('\0')
    }
}

/// Whether a change ends an access key or deletes a policy of an IAM user. An audited change has added either before.
fn takes_from_iam_user(old: &KeyRecord, new: &KeyRecord) -> bool {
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

/// Puts an admin operation on record that may have no other command, such as the download of a backup. It changes nothing else.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RecordOperation {
    /// The operation's name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Its request as JSON, without secrets.
    #[prost(string, tag = "2")]
    pub arguments: String,
    /// Why it has failed; empty for a success.
    #[prost(string, tag = "3")]
    pub error: String,
}

impl RecordOperation {
    pub(crate) fn describe(&self) -> Option<String> {
        Some(format!("run the operation {}", self.name))
    }
}
