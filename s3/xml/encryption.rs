//! Writes and validates `ServerSideEncryptionConfiguration` (AWS, "PutBucketEncryption"). The only supported
//! configuration is SSE-S3 (`AES256`).

use super::parse::{boolean, malformed};
use super::tree::Element;
use super::write::Xml;
use crate::error::{Code, S3Result};
use crate::limits::SETTING_XML_BYTES_MAX;

const ROOT: &str = "ServerSideEncryptionConfiguration";
const BY_DEFAULT: &str = "ApplyServerSideEncryptionByDefault";

/// Appends the default configuration: new objects are encrypted with SSE-S3.
pub fn write_default(out: &mut Vec<u8>) {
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
pub async fn check_default(document: &[u8]) -> S3Result<()> {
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
        "AES256" if has_key_id => Err(Code::InvalidArgument.with(
            "a KMSMasterKeyID is not applicable if the default sse algorithm is not aws:kms or \
             aws:kms:dsse",
        )),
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
