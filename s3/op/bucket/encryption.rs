//! The default encryption of a bucket (AWS, "GetBucketEncryption", "PutBucketEncryption",
//! "DeleteBucketEncryption").
//!
//! As at AWS, once cluster encryption is enabled every new object is encrypted, and a bucket cannot
//! opt out. These operations therefore report the cluster's setting and reject any other. A bucket
//! only records that encryption was configured, because an object may then be copied onto itself.

use raft::state::record::PlainSetting;

use crate::conn::Reply;
use crate::error::{Code, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;
use crate::pipeline::{Exchange, xml_body};
use crate::xml::parse::{boolean, malformed};
use crate::xml::tree::Element;
use crate::xml::write::Xml;

const ROOT: &str = "ServerSideEncryptionConfiguration";
const BY_DEFAULT: &str = "ApplyServerSideEncryptionByDefault";

/// Handles GetBucketEncryption.
pub(crate) async fn get(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let bucket = ex.existing_bucket().await?;
    match ex.service.master_key() {
        Some(_) => Ok(Reply::xml(write_default)),
        None => {
            Err(Code::ServerSideEncryptionConfigurationNotFoundError.field("BucketName", bucket))
        }
    }
}

/// Handles PutBucketEncryption.
pub(crate) async fn put(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    let document = xml_body::read(ex).await?;
    check_default(&document).await?;
    ex.existing_bucket().await?;
    match ex.service.master_key() {
        Some(_) => {
            ex.change_plain_setting(PlainSetting::EncryptionConfigured(true), 200)
                .await
        }
        None => Err(Code::NotImplemented.with(
            "Encryption is not enabled on this cluster. An operator can run `hamster encrypt`.",
        )),
    }
}

/// Handles DeleteBucketEncryption. New objects are encrypted exactly as before.
pub(crate) async fn delete(ex: &mut Exchange<'_, '_>) -> S3Result<Reply> {
    ex.change_plain_setting(PlainSetting::EncryptionConfigured(false), 204)
        .await
}

/// Appends the default configuration: new objects are encrypted with SSE-S3.
fn write_default(out: &mut Vec<u8>) {
    let mut xml = Xml::document(out);
    xml.root(ROOT);
    xml.open("Rule");
    xml.open(BY_DEFAULT);
    xml.text("SSEAlgorithm", "AES256");
    xml.close(BY_DEFAULT);
    xml.text("BucketKeyEnabled", "false");
    xml.close("Rule");
    xml.close(ROOT);
}

/// Rejects any configuration other than the default.
async fn check_default(document: &[u8]) -> S3Result<()> {
    let root = Element::parse(document, ROOT, SETTING_XML_BYTES_MAX).await?;
    let rule = root.only(&["Rule"])?.required("Rule")?;
    rule.only(&[BY_DEFAULT, "BucketKeyEnabled", "BlockedEncryptionTypes"])?;
    // Only SSE-KMS has bucket keys, so the value is checked and then ignored.
    if let Some(text) = rule.text_of("BucketKeyEnabled")? {
        boolean(&text)?;
    }
    if let Some(blocked) = rule.child("BlockedEncryptionTypes")? {
        for kind in blocked.only(&["EncryptionType"])?.all("EncryptionType") {
            if kind.text()?.trim() != "NONE" {
                return Err(
                    Code::NotImplemented.with("Blocking SSE-C per bucket is not implemented.")
                );
            }
        }
    }
    match rule.child(BY_DEFAULT)? {
        Some(by_default) => check_algorithm(by_default),
        None => Ok(()),
    }
}

/// Checks that `ApplyServerSideEncryptionByDefault` asks for SSE-S3.
fn check_algorithm(by_default: &Element) -> S3Result<()> {
    by_default.only(&["SSEAlgorithm", "KMSMasterKeyID"])?;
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
    fn the_only_configuration_is_accepted_as_it_is_written() {
        let mut written = Vec::new();
        write_default(&mut written);
        assert_eq!(block_on(check_default(&written)), Ok(()));
        let code = |rule: &str| {
            let document = format!(
                "<ServerSideEncryptionConfiguration>{rule}</ServerSideEncryptionConfiguration>"
            );
            block_on(check_default(document.as_bytes())).map_err(|error| error.code())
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
