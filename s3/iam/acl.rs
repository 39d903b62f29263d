//! Access control lists (AWS, "Access control list (ACL) overview").
//!
//! One account owns everything and always has full control, so an ACL is only its grants to the two
//! public groups. They are stored as a bit set whose layout is frozen: four permissions for all
//! users, then the same four for authenticated users.

use super::OWNER_ID;
use super::action::Action;
use crate::error::{Code, S3Error, S3Result};
use crate::http::head::RequestHead;

const READ: u32 = 1;
const WRITE: u32 = 2;
const READ_ACP: u32 = 4;
const WRITE_ACP: u32 = 8;
/// All permissions of one group.
pub const FULL_CONTROL: u32 = 15;

/// The permissions: their names in documents, their headers, and their bits.
pub const PERMISSIONS: [(&str, &str, u32); 5] = [
    ("FULL_CONTROL", "x-amz-grant-full-control", FULL_CONTROL),
    ("READ", "x-amz-grant-read", READ),
    ("WRITE", "x-amz-grant-write", WRITE),
    ("READ_ACP", "x-amz-grant-read-acp", READ_ACP),
    ("WRITE_ACP", "x-amz-grant-write-acp", WRITE_ACP),
];

/// The position of the permissions of authenticated users in the grants.
const AUTHENTICATED_SHIFT: u32 = 4;

/// The groups: their URIs, and the positions of their bits.
pub const GROUPS: [(&str, u32); 2] = [
    ("http://acs.amazonaws.com/groups/global/AllUsers", 0),
    (
        "http://acs.amazonaws.com/groups/global/AuthenticatedUsers",
        AUTHENTICATED_SHIFT,
    ),
];

/// The ACL that a request asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Acl {
    /// The permissions granted to the public groups, as a bit set.
    pub grants: u32,
    /// Whether the ACL is anything other than full control for the owner. A bucket with ACLs disabled rejects such an
    /// ACL.
    pub needs_acls: bool,
}

fn unsupported_grantee() -> S3Error {
    Code::AccessControlListNotSupported.with(
        "An ACL can grant only to the owner, AllUsers and AuthenticatedUsers. Use a bucket \
         policy for an access key.",
    )
}

impl Acl {
    /// Adds a grant to a canonical user id or to a group's URI.
    pub fn grant(&mut self, grantee: &str, permission: u32) -> S3Result<()> {
        if grantee == OWNER_ID {
            self.needs_acls |= permission != FULL_CONTROL;
            return Ok(());
        }

        let Some((_, shift)) = GROUPS.into_iter().find(|(uri, _)| *uri == grantee) else {
            return Err(unsupported_grantee());
        };
        self.grants |= permission << shift;
        self.needs_acls = true;
        Ok(())
    }

    /// Parses `x-amz-acl` or the `x-amz-grant-*` headers; `None` if the request has neither.
    pub fn from_head(head: &RequestHead) -> S3Result<Option<Acl>> {
        let mut header_acl = None;
        for (_, header, permission) in PERMISSIONS {
            if head.header(header).is_none() {
                continue;
            }

            let lines = head.header_all(header);
            for grantee in lines.flat_map(|line| line.split(|byte| *byte == b',')) {
                let grantee = std::str::from_utf8(grantee).unwrap_or_default().trim();
                let grantee = grantee
                    .strip_prefix("id=")
                    .or(grantee.strip_prefix("uri="))
                    .ok_or_else(unsupported_grantee)?;
                let acl = header_acl.get_or_insert(Acl {
                    grants: 0,
                    needs_acls: true,
                });
                acl.grant(grantee.trim_matches('"'), permission)?;
            }
        }

        let grants = match head.header("x-amz-acl") {
            None | Some(b"") => return Ok(header_acl),
            Some(_) if header_acl.is_some() => {
                return Err(Code::InvalidRequest
                    .with("Specifying both Canned ACLs and Header Grants is not allowed"));
            }
            Some(b"private" | b"bucket-owner-full-control") => return Ok(Some(Acl::default())),
            Some(b"bucket-owner-read") => 0,
            Some(b"public-read") => READ,
            Some(b"public-read-write") => READ | WRITE,
            Some(b"authenticated-read") => READ << AUTHENTICATED_SHIFT,
            Some(b"aws-exec-read" | b"log-delivery-write") => return Err(unsupported_grantee()),
            Some(_) => return Err(Code::InvalidArgument.field("ArgumentName", "x-amz-acl")),
        };
        Ok(Some(Acl {
            grants,
            needs_acls: true,
        }))
    }
}

/// The kind of a caller, which decides the grants that apply to it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    Anonymous,
    Authenticated,
}

/// Whether the grants give a caller one of these permissions.
pub(super) fn has(grants: u32, caller: Caller, permission: u32) -> bool {
    let mut caller_permissions = grants;
    if caller == Caller::Authenticated {
        caller_permissions |= grants >> AUTHENTICATED_SHIFT;
    }
    caller_permissions & permission != 0
}

/// The permission of a bucket's ACL that allows an action; 0 if there is none.
pub(super) fn on_bucket(action: Action) -> u32 {
    match action {
        Action::LIST_BUCKET
        | Action::LIST_BUCKET_VERSIONS
        | Action::LIST_BUCKET_MULTIPART_UPLOADS => READ,
        Action::PUT_OBJECT
        | Action::DELETE_OBJECT
        | Action::ABORT_MULTIPART_UPLOAD
        | Action::LIST_MULTIPART_UPLOAD_PARTS => WRITE,
        Action::GET_BUCKET_ACL => READ_ACP,
        Action::PUT_BUCKET_ACL => WRITE_ACP,
        _ => 0,
    }
}

/// The permission of an object's ACL that allows an action; 0 if there is none.
pub(super) fn on_object(action: Action) -> u32 {
    match action {
        Action::GET_OBJECT | Action::GET_OBJECT_VERSION => READ,
        Action::GET_OBJECT_ACL | Action::GET_OBJECT_VERSION_ACL => READ_ACP,
        Action::PUT_OBJECT_ACL | Action::PUT_OBJECT_VERSION_ACL => WRITE_ACP,
        _ => 0,
    }
}
