//! The default encryption of a bucket (AWS, "GetBucketEncryption", "PutBucketEncryption",
//! "DeleteBucketEncryption").
//!
//! As at AWS, once cluster encryption is enabled every new object is encrypted, and a bucket cannot opt out. These
//! operations therefore report the cluster's setting and reject any other.
//!
//! A bucket still stores two things. It records that encryption was configured, because an object may then be copied
//! onto itself. It also keeps the rule, because clients such as Terraform compare it with the rule that they sent.

use raft::state::record::{EncryptionRule, PlainSetting};

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::parse::{boolean, malformed};
use crate::xml::tree::Element;
use crate::xml::write::Xml;

const ROOT: &str = "ServerSideEncryptionConfiguration";
const BY_DEFAULT: &str = "ApplyServerSideEncryptionByDefault";
const BLOCKED_TYPES: &str = "BlockedEncryptionTypes";

/// Handles GetBucketEncryption.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.bucket_record().await?;
    match ex.service.master_key() {
        Some(_) => Ok(Reply::xml(|out| write(bucket.encryption_rule(), out))),
        None => {
            Err(Code::ServerSideEncryptionConfigurationNotFoundError
                .field("BucketName", &bucket.name))
        }
    }
}

/// Handles PutBucketEncryption.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    let rule = parse(&document).await?;
    ex.existing_bucket().await?;
    if ex.service.master_key().is_none() {
        return Err(Code::NotImplemented.with(
            "Encryption is not enabled on this cluster. An operator can run `hamster encrypt`.",
        ));
    }

    let setting = if rule != EncryptionRule::default() && ex.can_read_back() {
        PlainSetting::EncryptionRule(rule)
    } else {
        PlainSetting::EncryptionConfigured(true)
    };
    ex.change_plain_setting(setting, 200).await
}

/// Handles DeleteBucketEncryption. This has no effect on whether new objects are encrypted.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_plain_setting(PlainSetting::EncryptionConfigured(false), 204)
        .await
}

/// Appends `ServerSideEncryptionConfiguration`.
fn write(rule: EncryptionRule, out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root(ROOT);
    xml.open("Rule");

    if !rule.omits_algorithm {
        xml.open(BY_DEFAULT);
        xml.text("SSEAlgorithm", "AES256");
        xml.close(BY_DEFAULT);
    }
    xml.boolean("BucketKeyEnabled", rule.has_bucket_key);
    if rule.blocks_none {
        xml.open(BLOCKED_TYPES);
        xml.text("EncryptionType", "NONE");
        xml.close(BLOCKED_TYPES);
    }

    xml.close("Rule");
    xml.close(ROOT);
}

/// Parses `ServerSideEncryptionConfiguration`, and rejects a rule that asks for anything but SSE-S3.
async fn parse(document: &[u8]) -> S3Result<EncryptionRule> {
    let root = Element::parse(document, ROOT, SETTING_XML_BYTES_MAX).await?;
    let element = root.allow_only(&["Rule"])?.required("Rule")?;
    element.allow_only(&[BY_DEFAULT, "BucketKeyEnabled", BLOCKED_TYPES])?;

    let mut rule = EncryptionRule::default();
    if let Some(text) = element.text_of("BucketKeyEnabled")? {
        rule.has_bucket_key = boolean(&text)?;
    }

    if let Some(blocked) = element.child(BLOCKED_TYPES)? {
        for kind in blocked
            .allow_only(&["EncryptionType"])?
            .all("EncryptionType")
        {
            if kind.text()?.trim() != "NONE" {
                return Err(
                    Code::NotImplemented.with("Blocking SSE-C per bucket is not implemented.")
                );
            }
            rule.blocks_none = true;
        }
    }

    match element.child(BY_DEFAULT)? {
        Some(by_default) => check_algorithm(by_default)?,
        None => rule.omits_algorithm = true,
    }
    Ok(rule)
}

/// Checks that `ApplyServerSideEncryptionByDefault` asks for SSE-S3.
fn check_algorithm(by_default: &Element) -> S3Result<()> {
    by_default.allow_only(&["SSEAlgorithm", "KMSMasterKeyID"])?;
    let has_key_id = by_default.text_of("KMSMasterKeyID")?.is_some();
    match by_default.required("SSEAlgorithm")?.text()?.trim() {
        "AES256" if has_key_id => Err(Code::InvalidArgument
            .with(
                "a KMSMasterKeyID is not applicable if the default sse algorithm is not aws:kms or \
                 aws:kms:dsse",
            )
            .field("ArgumentName", "ApplyServerSideEncryptionByDefault")),
        "AES256" => Ok(()),
        "aws:kms" | "aws:kms:dsse" => Err(Code::NotImplemented
            .with("Encryption with KMS keys (SSE-KMS) is not implemented: use AES256.")),
        _ => Err(malformed()),
    }
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn every_rule_is_read_back() {
        for bits in 0..8 {
            let rule = EncryptionRule {
                has_bucket_key: bits & 1 != 0,
                blocks_none: bits & 2 != 0,
                omits_algorithm: bits & 4 != 0,
            };
            let mut written = Vec::new();
            write(rule, &mut written);
            assert_eq!(block_on(parse(&written)), Ok(rule));
        }
    }

    #[test]
    fn only_a_rule_for_sse_s3_is_accepted() {
        let code = |rule: &str| {
            let document = format!(
                "<ServerSideEncryptionConfiguration>{rule}</ServerSideEncryptionConfiguration>"
            );
            block_on(parse(document.as_bytes()))
                .map(|_| ())
                .map_err(|error| error.code())
        };
        let rule = |algorithm: &str| {
            format!(
                "<Rule><ApplyServerSideEncryptionByDefault><SSEAlgorithm>{algorithm}</SSEAlgorithm>\
                 </ApplyServerSideEncryptionByDefault></Rule>"
            )
        };
        assert_eq!(code(&rule("AES256")), Ok(()));
        assert_eq!(code(&rule("aws:kms")), Err(Code::NotImplemented));
        assert_eq!(code(&rule("aes:kms")), Err(Code::MalformedXML));
        let by_default = |inner: &str| {
            code(&format!(
                "<Rule><ApplyServerSideEncryptionByDefault>{inner}</ApplyServerSideEncryptionByDefault></Rule>"
            ))
        };
        let key_id = "<KMSMasterKeyID>a</KMSMasterKeyID>";
        assert_eq!(
            by_default(&format!("<SSEAlgorithm>AES256</SSEAlgorithm>{key_id}")),
            Err(Code::InvalidArgument)
        );
        assert_eq!(
            (by_default(""), by_default(key_id)),
            (Err(Code::MalformedXML), Err(Code::MalformedXML))
        );
        assert_eq!(code(""), Err(Code::MalformedXML));
        let blocked = |kind: &str| {
            code(&format!(
                "<Rule><BlockedEncryptionTypes><EncryptionType>{kind}</EncryptionType></BlockedEncryptionTypes></Rule>"
            ))
        };
        assert_eq!(
            (blocked("NONE"), blocked("SSE-C")),
            (Ok(()), Err(Code::NotImplemented))
        );
    }
}
