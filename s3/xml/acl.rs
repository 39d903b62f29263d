//! The XML documents for access control lists (ACLs) and object ownership. ACLs are disabled (`BucketOwnerEnforced`):
//! the only ACL that clients can read or set gives the owner full control.

use super::Owner;
use super::parse::{Elements, malformed};
use super::request::{bounded_parser, set_once};
use super::write::Xml;
use crate::error::S3Error;
use crate::limits::SETTING_XML_BYTES_MAX;

/// Appends the `OwnershipControls` of a bucket without access control lists.
pub fn bucket_owner_enforced(out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("OwnershipControls");
    xml.open("Rule");
    xml.text("ObjectOwnership", "BucketOwnerEnforced");
    xml.close("Rule");
    xml.close("OwnershipControls");
}

/// Parses `OwnershipControls` and returns its `ObjectOwnership` value.
pub async fn parse_ownership(document: &[u8]) -> Result<String, S3Error> {
    let mut elements = bounded_parser(document, SETTING_XML_BYTES_MAX)?;
    elements.root("OwnershipControls").await?;
    let mut ownership = None;
    while let Some(name) = elements.child().await? {
        if name != "Rule" {
            return Err(malformed());
        }
        while let Some(name) = elements.child().await? {
            match name.as_str() {
                "ObjectOwnership" => set_once(&mut ownership, elements.text().await?.trim().to_owned())?,
                _ => return Err(malformed()),
            }
        }
    }
    elements.end().await?;
    ownership.ok_or_else(malformed)
}

/// Appends the `AccessControlPolicy` of a bucket or object that only `owner` may access.
pub fn owner_has_full_control(owner: Owner<'_>, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root("AccessControlPolicy");
    owner.write("Owner", &mut xml);
    xml.open("AccessControlList");
    xml.open("Grant");
    xml.open("Grantee xmlns:xsi=\"http://www.w3.org/2001/XMLSchema-instance\" xsi:type=\"CanonicalUser\"");
    xml.text("ID", owner.id);
    xml.text("DisplayName", owner.account_id);
    xml.close("Grantee");
    xml.text("Permission", "FULL_CONTROL");
    xml.close("Grant");
    xml.close("AccessControlList");
    xml.close("AccessControlPolicy");
}

/// Parses `AccessControlPolicy` and returns whether its only grant gives `owner` full control.
pub async fn is_full_control_of(owner: Owner<'_>, document: &[u8]) -> Result<bool, S3Error> {
    let mut elements = bounded_parser(document, SETTING_XML_BYTES_MAX)?;
    elements.root("AccessControlPolicy").await?;
    let mut grants = Vec::new();
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "Owner" => {
                while elements.child().await?.is_some() {
                    elements.text().await?;
                }
            }
            "AccessControlList" => {
                while let Some(name) = elements.child().await? {
                    if name != "Grant" {
                        return Err(malformed());
                    }
                    grants.push(grant(&mut elements).await?);
                }
            }
            _ => return Err(malformed()),
        }
    }
    elements.end().await?;
    Ok(matches!(&grants[..], [(grantee, permission)] if grantee == owner.id && permission == "FULL_CONTROL"))
}

/// Parses a `Grant` into the grantee's id (empty if the grantee is identified another way) and the permission.
async fn grant(elements: &mut Elements<'_>) -> Result<(String, String), S3Error> {
    let (mut id, mut permission) = (String::new(), None);
    while let Some(name) = elements.child().await? {
        match name.as_str() {
            "Grantee" => {
                while let Some(name) = elements.child().await? {
                    let text = elements.text().await?;
                    if name == "ID" {
                        id = text.trim().to_owned();
                    }
                }
            }
            "Permission" => set_once(&mut permission, elements.text().await?.trim().to_owned())?,
            _ => return Err(malformed()),
        }
    }
    Ok((id, permission.ok_or_else(malformed)?))
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    const ME: Owner<'static> = Owner { id: "me", account_id: "1" };

    #[test]
    fn only_the_owners_full_control_acl_is_accepted() {
        let mut list = Vec::new();
        owner_has_full_control(ME, &mut list);
        assert_eq!(block_on(is_full_control_of(ME, &list)), Ok(true));
        let text = String::from_utf8(list).unwrap();
        let grant = &text[text.find("<Grant>").unwrap()..text.find("</AccessControlList>").unwrap()];
        for other in [
            text.replace("FULL_CONTROL", "READ"),
            text.replace("<Grantee ", "<Grantee a='' ")
                .replace("<ID>me</ID><DisplayName>1</DisplayName></Grantee>", "<URI>all</URI></Grantee>"),
            text.replace(grant, &grant.repeat(2)),
            text.replace(grant, ""),
        ] {
            assert_eq!(block_on(is_full_control_of(ME, other.as_bytes())), Ok(false), "{other}");
        }
        assert!(
            block_on(is_full_control_of(ME, b"<AccessControlPolicy><Grant/></AccessControlPolicy>")).is_err()
        );
    }

    #[test]
    fn ownership_is_read_back() {
        let mut controls = Vec::new();
        bucket_owner_enforced(&mut controls);
        assert_eq!(block_on(parse_ownership(&controls)), Ok("BucketOwnerEnforced".to_owned()));
        assert!(block_on(parse_ownership(b"<OwnershipControls/>")).is_err());
    }
}
