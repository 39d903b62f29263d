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
const BLOCKS: [&str; 4] = [
    "BlockPublicAcls",
    "IgnorePublicAcls",
    "BlockPublicPolicy",
    "RestrictPublicBuckets",
];

/// Returns the object ownership with this name.
pub fn ownership_named(name: &str) -> Option<Ownership> {
    OWNERSHIPS
        .into_iter()
        .find(|(known, _)| *known == name)
        .map(|(_, ownership)| ownership)
}

/// Appends `OwnershipControls`.
pub fn write_ownership(ownership: Ownership, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("OwnershipControls");
    xml.open("Rule");
    xml.optional(
        "ObjectOwnership",
        OWNERSHIPS
            .into_iter()
            .find(|(_, it)| *it == ownership)
            .map(|(name, _)| name),
    );
    xml.close("Rule");
    xml.close("OwnershipControls");
}

/// Parses `OwnershipControls`.
pub async fn parse_ownership(document: &[u8]) -> S3Result<Ownership> {
    let root = Element::parse(document, "OwnershipControls", SETTING_XML_BYTES_MAX).await?;
    let rule = root.only(&["Rule"])?.child("Rule")?.ok_or_else(malformed)?;
    let name = rule
        .only(&["ObjectOwnership"])?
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
    let mut grant = |kind: &str, grantee: &[(&str, &str)], permission: &str| {
        xml.open("Grant");
        xml.open(&format!(
            "Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"{kind}\""
        ));
        grantee.iter().for_each(|(name, text)| xml.text(name, text));
        xml.close("Grantee");
        xml.text("Permission", permission);
        xml.close("Grant");
    };
    grant(
        "CanonicalUser",
        &[("ID", owner.id), ("DisplayName", owner.account_id)],
        "FULL_CONTROL",
    );
    for (uri, shift) in GROUPS {
        let mut left = grants >> shift & FULL_CONTROL;
        for (permission, _, bits) in PERMISSIONS {
            if left & bits == bits {
                left &= !bits;
                grant("Group", &[("URI", uri)], permission);
            }
        }
    }
    xml.close("AccessControlList");
    xml.close("AccessControlPolicy");
}

/// Parses `AccessControlPolicy`.
pub async fn parse(document: &[u8]) -> S3Result<Acl> {
    let root = Element::parse(document, "AccessControlPolicy", SETTING_XML_BYTES_MAX).await?;
    let list = root
        .only(&["Owner", "AccessControlList"])?
        .child("AccessControlList")?;
    let mut acl = Acl {
        grants: 0,
        needs_acls: list.is_none_or(|list| list.len() != 1),
    };
    for grant in list
        .map(|list| list.only(&["Grant"]))
        .transpose()?
        .into_iter()
        .flat_map(|list| list.all("Grant"))
    {
        let grantee = grant
            .only(&["Grantee", "Permission"])?
            .child("Grantee")?
            .ok_or_else(malformed)?;
        let name = grant
            .value_of::<String>("Permission")?
            .ok_or_else(malformed)?;
        let (.., permission) = PERMISSIONS
            .into_iter()
            .find(|(known, ..)| *known == name)
            .ok_or_else(malformed)?;
        acl.grant(
            &grantee
                .value_of::<String>("ID")?
                .or(grantee.value_of("URI")?)
                .unwrap_or_default(),
            permission,
        )?;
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
    root.only(&BLOCKS)?;
    let flag = |at: usize| match root.value_of::<String>(BLOCKS[at])? {
        Some(text) => text.to_ascii_lowercase().parse().map_err(|_| malformed()),
        None => Ok(false),
    };
    Ok(PublicAccessBlock {
        block_acls: flag(0)?,
        ignore_acls: flag(1)?,
        block_policy: flag(2)?,
        restrict_policy: flag(3)?,
    })
}

/// Appends `PublicAccessBlockConfiguration`.
pub fn write_block(block: PublicAccessBlock, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("PublicAccessBlockConfiguration");
    for (name, on) in BLOCKS.into_iter().zip([
        block.block_acls,
        block.ignore_acls,
        block.block_policy,
        block.restrict_policy,
    ]) {
        xml.boolean(name, on);
    }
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
