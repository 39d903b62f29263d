//! The XML documents for access control lists (ACLs), object ownership and the public access block.

use raft::state::record::{Ownership, PublicAccessBlock};

use super::Owner;
use super::parse::malformed;
use super::tree::Element;
use super::write::Xml;
use crate::error::S3Result;
use crate::iam::acl::{Acl, FULL_CONTROL, GROUPS, PERMISSIONS};
use crate::limits::SETTING_XML_BYTES_MAX;

const OWNERSHIPS: [(&str, Ownership); 3] = [
    ("BucketOwnerEnforced", Ownership::BucketOwnerEnforced),
    ("BucketOwnerPreferred", Ownership::BucketOwnerPreferred),
    ("ObjectWriter", Ownership::ObjectWriter),
];
const BLOCK_ACLS: &str = "BlockPublicAcls";
const IGNORE_ACLS: &str = "IgnorePublicAcls";
const BLOCK_POLICY: &str = "BlockPublicPolicy";
const RESTRICT_POLICY: &str = "RestrictPublicBuckets";

/// Returns the object ownership with this name.
pub fn ownership_named(name: &str) -> Option<Ownership> {
    OWNERSHIPS
        .into_iter()
        .find(|(candidate, _)| *candidate == name)
        .map(|(_, ownership)| ownership)
}

/// Appends `OwnershipControls`.
pub fn write_ownership(ownership: Ownership, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("OwnershipControls");
    xml.open("Rule");
    if let Some((name, _)) = OWNERSHIPS
        .iter()
        .find(|(_, candidate)| *candidate == ownership)
    {
        xml.text("ObjectOwnership", name);
    }
    xml.close("Rule");
    xml.close("OwnershipControls");
}

/// Parses `OwnershipControls`.
pub async fn parse_ownership(document: &[u8]) -> S3Result<Ownership> {
    let root = Element::parse(document, "OwnershipControls", SETTING_XML_BYTES_MAX).await?;
    let rule = root.allow_only(&["Rule"])?.required("Rule")?;
    let name = rule
        .allow_only(&["ObjectOwnership"])?
        .value_of::<String>("ObjectOwnership")?;
    name.and_then(|name| ownership_named(&name))
        .ok_or_else(malformed)
}

/// Appends an `AccessControlPolicy` with these grants to groups, and full control for `owner`.
pub fn write(owner: Owner<'_>, grants: u32, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("AccessControlPolicy");
    owner.write("Owner", &mut xml);

    xml.open("AccessControlList");
    let grantee = [("ID", owner.id), ("DisplayName", owner.account_id)];
    write_grant("CanonicalUser", &grantee, "FULL_CONTROL", &mut xml);

    for (uri, shift) in GROUPS {
        // FULL_CONTROL comes first, and stands for all four permissions.
        let mut unwritten_bits = (grants >> shift) & FULL_CONTROL;
        for (permission, _, bits) in PERMISSIONS {
            if unwritten_bits & bits == bits {
                unwritten_bits &= !bits;
                write_grant("Group", &[("URI", uri)], permission, &mut xml);
            }
        }
    }

    xml.close("AccessControlList");
    xml.close("AccessControlPolicy");
}

/// Writes a `Grant`. `grantee` has the names and texts of the elements that identify the grantee.
fn write_grant(kind: &str, grantee: &[(&str, &str)], permission: &str, xml: &mut Xml<'_>) {
    xml.open("Grant");
    xml.open(&format!(
        "Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"{kind}\""
    ));
    for (name, text) in grantee {
        xml.text(name, text);
    }
    xml.close("Grantee");
    xml.text("Permission", permission);
    xml.close("Grant");
}

/// Parses `AccessControlPolicy`.
pub async fn parse(document: &[u8]) -> S3Result<Acl> {
    let root = Element::parse(document, "AccessControlPolicy", SETTING_XML_BYTES_MAX).await?;
    root.allow_only(&["Owner", "AccessControlList"])?;
    let list = root.child("AccessControlList")?;

    // A bucket without ACLs accepts only a list with one grant: full control for the owner.
    let mut acl = Acl {
        grants: 0,
        needs_acls: list.is_none_or(|list| list.len() != 1),
    };
    let Some(list) = list else {
        return Ok(acl);
    };

    for grant in list.allow_only(&["Grant"])?.all("Grant") {
        grant.allow_only(&["Grantee", "Permission"])?;
        let grantee = grant.required("Grantee")?;
        let name: String = grant.value_of("Permission")?.ok_or_else(malformed)?;
        let (.., permission) = PERMISSIONS
            .into_iter()
            .find(|(candidate, ..)| *candidate == name)
            .ok_or_else(malformed)?;

        let id: Option<String> = grantee.value_of("ID")?;
        let uri: Option<String> = grantee.value_of("URI")?;
        acl.grant(&id.or(uri).unwrap_or_default(), permission)?;
    }
    Ok(acl)
}

/// Parses `PublicAccessBlockConfiguration`.
pub async fn parse_block(document: &[u8]) -> S3Result<PublicAccessBlock> {
    let root = Element::parse(
        document,
        "PublicAccessBlockConfiguration",
        SETTING_XML_BYTES_MAX,
    )
    .await?;
    root.allow_only(&[BLOCK_ACLS, IGNORE_ACLS, BLOCK_POLICY, RESTRICT_POLICY])?;
    Ok(PublicAccessBlock {
        block_acls: flag(&root, BLOCK_ACLS)?,
        ignore_acls: flag(&root, IGNORE_ACLS)?,
        block_policy: flag(&root, BLOCK_POLICY)?,
        restrict_policy: flag(&root, RESTRICT_POLICY)?,
    })
}

/// Parses a child that is `true` or `false` in any case. An absent child is false.
fn flag(parent: &Element, name: &str) -> S3Result<bool> {
    match parent.value_of::<String>(name)? {
        Some(text) => text.to_ascii_lowercase().parse().map_err(|_| malformed()),
        None => Ok(false),
    }
}

/// Appends `PublicAccessBlockConfiguration`.
pub fn write_block(block: PublicAccessBlock, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("PublicAccessBlockConfiguration");
    xml.boolean(BLOCK_ACLS, block.block_acls);
    xml.boolean(IGNORE_ACLS, block.ignore_acls);
    xml.boolean(BLOCK_POLICY, block.block_policy);
    xml.boolean(RESTRICT_POLICY, block.restrict_policy);
    xml.close("PublicAccessBlockConfiguration");
}

/// Appends `PolicyStatus`.
pub fn write_policy_status(is_public: bool, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("PolicyStatus");
    xml.boolean("IsPublic", is_public);
    xml.close("PolicyStatus");
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;
    use crate::error::Code;
    use crate::iam::OWNER_ID;

    #[test]
    fn every_acl_is_read_back_and_a_grant_to_another_account_is_refused() {
        let text = |id, grants| {
            let mut list = Vec::new();
            write(
                Owner {
                    id,
                    account_id: "1",
                },
                grants,
                &mut list,
            );
            list
        };
        for grants in 0..=255 {
            assert_eq!(
                block_on(parse(&text(OWNER_ID, grants))),
                Ok(Acl {
                    grants,
                    needs_acls: grants != 0
                })
            );
        }
        assert_eq!(
            block_on(parse(&text("other", 0))).unwrap_err().code(),
            Code::AccessControlListNotSupported
        );
        assert!(
            block_on(parse(
                b"<AccessControlPolicy><Grant/></AccessControlPolicy>"
            ))
            .is_err()
        );
    }

    #[test]
    fn ownership_is_read_back() {
        for (_, ownership) in OWNERSHIPS {
            let mut controls = Vec::new();
            write_ownership(ownership, &mut controls);
            assert_eq!(block_on(parse_ownership(&controls)), Ok(ownership));
        }
        assert!(block_on(parse_ownership(b"<OwnershipControls/>")).is_err());
    }
}
