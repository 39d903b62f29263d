//! Identity and access management: who a caller is, and what policies and ACLs allow. Does no I/O.
//!
//! Three things are called a key here. An *access key* is an identity with credentials and permissions. An *object key*
//! is the name of an object. A *condition key* ([`context::Key`]) is a property of a request that a policy can test,
//! such as `aws:SourceIp`.

pub mod access;
pub mod acl;
pub mod action;
mod condition;
pub mod context;
mod error;
mod fit;
pub(crate) mod json;
pub mod pattern;
pub mod person;
pub mod policy;
pub mod principal;
pub mod summary;
mod warnings;

#[cfg(test)]
mod tests;

pub use error::PolicyError;

/// The canonical user id of the one account that owns everything.
pub const OWNER_ID: &str = "75aa57f09aa0c8caeab4f8c24e99d10f8e7faeebf76c078efc7c6caea54ba06a";

/// The id of that account, twelve digits.
pub const ACCOUNT_ID: &str = "426783700000";

/// The single owner of all buckets and objects, as shown in responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner<'a> {
    /// The canonical user id.
    pub id: &'a str,
    /// The twelve-digit account id, which requests give as the expected bucket owner. Responses
    /// show it as the display name, since S3 has no other field for it.
    pub account_id: &'a str,
}

/// The one account that owns everything: every credential acts for it.
pub(crate) const OWNER: Owner<'static> = Owner {
    id: OWNER_ID,
    account_id: ACCOUNT_ID,
};
